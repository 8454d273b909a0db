"""The connections of a process to the nodes of a group.

They are not Django's connections, so neither side can fail the other's transaction.
"""

import enum
import math
import re
import socket
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent import futures
from contextlib import contextmanager
from dataclasses import dataclass

from django.core.exceptions import ImproperlyConfigured

from . import drivers
from .drivers import Address, Connection, ConnectionLost, NoAnswer, Row
from .errors import Error, NoRoom, OutcomeUnknown

NOT_READY = "55000"
NO_FUNCTION = "42883"
LARGE = 1 << 16  # bytes of values in a statement
PAUSE = 0.1  # seconds after each node has failed once
TRUSTED_IDLE = 10  # seconds after which an idle connection may have died unnoticed, as in a frozen process

LATE = (
    "the call has spent its time limit in this process, in a queue, in earlier statements or in a pause. "
    "Lower the load of the process, or raise TIME_LIMIT."
)


class Kind(enum.Enum):
    """The effect of a statement that a node has received, but not answered."""

    READ = enum.auto()
    REPEATABLE_WRITE = enum.auto()  # it does no harm if it takes effect twice, or much later
    WRITE = enum.auto()


@dataclass
class Call:
    """A call of the application, which may need several statements."""

    end: float  # the time of time.monotonic() by which it must end
    unanswered: bool = False  # a node has received one of its writes, but has not answered

    def failure(self, error: Error) -> Error:
        """Returns the error for the application. After an unanswered write, no error may promise that it failed."""
        if self.unanswered and not isinstance(error, OutcomeUnknown):
            return OutcomeUnknown(error.sqlstate, f"the write may take effect, but was not confirmed: {error.message}")
        return error


def addresses_in(location: str) -> list[Address]:
    """Returns an address for each host in a URL. libpq would wait for the first host without limit."""
    # libpq would take a part of such a password for the host, the port or the database, and show it in errors.
    if re.match(r"postgres(ql)?://[^@/]*[@/][^?]*@", location):
        raise ImproperlyConfigured("LOCATION has a misplaced @. In a name or a password, write @ as %40 and / as %2F.")

    try:
        options = {"fallback_application_name": "raftproxy_django", **drivers.installed_driver().parse(location)}
    except ValueError:  # its text may contain the password
        raise ImproperlyConfigured(
            "LOCATION is not valid. Use the form postgres://user:password@db1:6432,db2:6432/database."
        ) from None

    lists = {name: options[name].split(",") for name in ("host", "hostaddr", "port") if name in options}
    count = max(map(len, lists.values()), default=1)
    if any(len(values) not in (1, count) for values in lists.values()):
        raise ImproperlyConfigured("LOCATION has different numbers of hosts and ports. Give each host a port.")
    return [options | {name: values[i % len(values)] for name, values in lists.items()} for i in range(count)]


def look_up(host: str) -> futures.Future[list[str]]:
    """Finds the IP addresses of a host in a new thread, because getaddrinfo has no time limit."""
    result: futures.Future[list[str]] = futures.Future()

    def run() -> None:
        try:
            result.set_result([str(info[4][0]) for info in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)])
        except Exception as error:
            result.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return result


def explained(error: Error) -> Error:
    """Adds the cause to the errors that an operator must correct."""
    if error.sqlstate in ("53100", "53200", "53400"):
        return NoRoom(error.sqlstate, f"raftproxy's table is full: {error.message}")
    if error.sqlstate == "54000":
        return NoRoom(error.sqlstate, f"the value is too large for raftproxy's table: {error.message}")
    if error.sqlstate == "42501":
        return Error(error.sqlstate, f"the user in LOCATION lacks a role that raftproxy requires: {error.message}")
    if error.sqlstate in ("40003", "57014"):
        return OutcomeUnknown(error.sqlstate, error.message)
    return error


class Nodes:
    """A pool of connections. All calls use one node until it fails, and then the next."""

    def __init__(self, locations: Sequence[str], max_connections: int, time_limit: float) -> None:
        self._addresses = [address for location in locations for address in addresses_in(location)]
        self._time_limit = time_limit
        # A node that is silent for this time counts as failed, which leaves time for two more.
        self._silence = 0.4 * time_limit
        self.read_limit_ms = max(1, int(750 * self._silence))  # the node reports its own problem before that
        # A call stops waiting so much earlier, because a statement without time would only end with an unknown outcome.
        self._reserve = 0.1 * time_limit

        self._permits = threading.BoundedSemaphore(max_connections)
        self._lock = threading.Lock()  # for the following fields
        self._current = 0
        self._idle: list[Connection] = []  # all lead to the current node
        self._unanswered_since = math.inf  # when the first attempt began that timed out since the node's last answer
        self._lookups: dict[str, futures.Future[list[str]]] = {}  # the latest for each host

    def begin(self) -> Call:
        return Call(time.monotonic() + self._time_limit)

    def time_to_wait(self, call: Call) -> float:
        """Returns the seconds that a call may still spend in a queue, or between its statements."""
        return max(0, call.end - self._reserve - time.monotonic())

    def query(self, sql: str, values: Row, call: Call, kind: Kind) -> list[Row]:
        """Runs a statement. If its node fails, the next one gets it, unless a WRITE might then run twice."""
        if not self._permits.acquire(timeout=self.time_to_wait(call)):
            busy = "all connections to raftproxy are busy, and the call has spent its time limit in their queue."
            raise call.failure(Error("53300", f"{busy} Check the nodes, or raise MAX_CONNECTIONS."))
        try:
            return self._try_nodes(sql, values, call, kind)
        except Error as error:
            raise call.failure(explained(error)) from None
        finally:
            self._permits.release()

    def _try_nodes(self, sql: str, values: Row, call: Call, kind: Kind) -> list[Row]:
        end = call.end
        sqlstate = "08006"
        failures = 0
        reasons: dict[int, str] = {}
        while (began := time.monotonic()) < end:
            node = self._current
            connected = False
            try:
                with self._connection(node, end) as connection:
                    connected = True
                    return self._run(connection, sql, values, end if kind is Kind.WRITE else self._next_limit(end))
            except ConnectionLost as lost:
                call.unanswered |= connected and kind is not Kind.READ
                if isinstance(lost, NoAnswer) and not self._has_been_silent(node, began, end):
                    break
                sqlstate, reason = "08006", str(lost)
            except Error as error:
                if error.sqlstate != NOT_READY:
                    raise
                sqlstate, reason = NOT_READY, error.message

            if node not in reasons or time.monotonic() < end:  # an attempt that was cut short hides the real reason
                reasons[node] = f"Address {node + 1}: {reason}"
            self._leave(node)
            if call.unanswered and kind is Kind.WRITE:
                break
            failures += 1
            if failures % len(self._addresses) == 0:
                time.sleep(max(0, min(PAUSE, end - time.monotonic())))

        if not reasons:
            raise Error("53300", LATE)
        advice = "\n".join(["Check LOCATION, and run raftproxy status.", *sorted(reasons.values())])
        if call.unanswered:
            raise OutcomeUnknown(sqlstate, f"raftproxy did not answer, so the write may take effect. {advice}")
        raise Error(sqlstate, f"no node of raftproxy is available, so nothing was changed. {advice}")

    def _has_been_silent(self, node: int, began: float, end: float) -> bool:
        """Notes an attempt that has timed out, and reports whether its node has had the whole time of silence.

        A call that comes late from a queue proves nothing alone, but a series of such calls does.
        """
        with self._lock:
            if node != self._current:  # another thread has seen it fail
                return True
            self._unanswered_since = min(self._unanswered_since, began)
            return end - self._unanswered_since >= self._silence

    def _next_limit(self, end: float) -> float:
        return min(end, time.monotonic() + self._silence)

    def _run(self, connection: Connection, sql: str, values: Row, end: float) -> list[Row]:
        try:
            return connection.query(sql, values, end)
        except Error as error:
            if error.sqlstate != NO_FUNCTION:
                raise

        try:
            connection.query(drivers.PROBE, [], end)
        except Error as error:
            if error.sqlstate == NO_FUNCTION:
                problem = "LOCATION leads to PostgreSQL itself. Use the port of raftproxy, which is 6432 by default."
                raise Error(NO_FUNCTION, problem) from None

        # psycopg 2 puts the values into the query string, which a node parses only up to inspect-limit.
        if sum(len(value) for value in values if value) > LARGE:
            try:
                connection.query("SELECT raftable_expiring('', '', NULL)", [], end)  # without a ttl, it always fails
            except Error as error:
                if error.sqlstate != NO_FUNCTION:
                    raise Error("54000", "the statement exceeds inspect-limit. Use a smaller value.") from None
        raise Error(NO_FUNCTION, "the node of raftproxy is too old. Upgrade all nodes to version 1.1.0 or later.")

    @contextmanager
    def _connection(self, node: int, end: float) -> Iterator[Connection]:
        connection = self._idle_connection(node, end)
        if connection is None:
            limit = self._next_limit(end)
            connection = drivers.installed_driver()(self._resolved(self._addresses[node], limit), limit)

        try:
            yield connection
        except Error:
            self._keep(node, connection)
            raise
        except BaseException:  # a statement may still be running
            connection.close()
            raise
        self._keep(node, connection)

    def _resolved(self, address: Address, end: float) -> Address:
        """Adds hostaddr. If a driver resolved the name, it would block all threads of the process without limit."""
        host = address.get("host", "")
        if address.get("hostaddr") or re.fullmatch(r"[/@].*|[0-9.]*|.*:.*", host):  # a unix socket or an IP address
            return address

        with self._lock:
            if host not in self._lookups or self._lookups[host].done():
                self._lookups[host] = look_up(host)
            lookup = self._lookups[host]
        try:
            found = lookup.result(max(0, end - time.monotonic()))
        except futures.TimeoutError:
            raise NoAnswer(f'the host name "{host}" was not resolved in time') from None
        except (OSError, UnicodeError) as error:
            raise ConnectionLost(f'cannot resolve the host name "{host}": {error}') from None
        return address | {"host": ",".join([host] * len(found)), "hostaddr": ",".join(found)}

    def _idle_connection(self, node: int, end: float) -> Connection | None:
        """Returns a connection that is still alive, so that a write on it does not end with an unknown outcome."""
        while True:
            with self._lock:
                if node != self._current or not self._idle:
                    return None
                connection = self._idle.pop()
            if not connection.has_ended():
                break
            connection.close()

        is_recent = time.time() - connection.idle_since < TRUSTED_IDLE
        if is_recent or connection.responds(min(end, time.monotonic() + self._reserve)):
            return connection
        connection.close()
        return None

    def _keep(self, node: int, connection: Connection) -> None:
        """Keeps a connection on which the node has answered."""
        connection.idle_since = time.time()
        with self._lock:
            if node == self._current:
                self._unanswered_since = math.inf
                self._idle.append(connection)
            else:
                connection.close()

    def _leave(self, node: int) -> None:
        """Moves to the node after a failed one, unless another thread has already done so."""
        with self._lock:
            if node == self._current:
                self._current = (node + 1) % len(self._addresses)
                self._unanswered_since = math.inf
                while self._idle:
                    self._idle.pop().close()
