"""The connections of a process to the nodes of a group.

They are not Django's connections, so neither side can fail the other's transaction.
"""

import math
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from . import drivers
from .addresses import Resolver, addresses_in, through_standby
from .drivers import Connection, ConnectionLost, NoAnswer
from .errors import Error

TRUSTED_IDLE = 10  # seconds after which an idle connection may have died unnoticed, as in a frozen process
RETURN_PAUSE = 1  # seconds between two attempts to return to the primary


class Pool:
    """All connections lead to one node until it fails, and then to the next.

    A login needs a PostgreSQL server, but the table needs no primary. So while there is none, new connections ask for
    a standby, and a thread tries to return.
    """

    def __init__(self, locations: Sequence[str], silence: float) -> None:
        self._addresses = [address for location in locations for address in addresses_in(location)]
        self.nodes = len(self._addresses)
        self._silence = silence
        self._resolver = Resolver()

        self._lock = threading.Lock()  # for changes of the following fields
        self.current = 0
        self._idle: list[Connection] = []  # all lead to the current node
        self._unanswered_since = math.inf  # when the first attempt began that timed out since the node's last answer
        self._uses_standby = False
        self._head_start_end = 0.0  # see fall_back
        self._return: threading.Thread | None = None  # the last attempt to return
        self._next_return = 0.0  # when the next attempt to return may begin

    def next_limit(self, end: float) -> float:
        """Returns the time until which a node may be silent from now on."""
        return min(end, time.monotonic() + self._silence)

    @contextmanager
    def connection(self, node: int, end: float) -> Iterator[Connection]:
        if self._uses_standby:
            self._begin_return(node)
            if self._return and (head_start := min(end, self._head_start_end) - time.monotonic()) > 0:
                self._return.join(head_start)
        connection = self._idle_connection(node, end) or self._open(node, end)

        try:
            yield connection
        except Error:
            self._keep(node, connection)
            raise
        except BaseException:  # a statement may still be running
            connection.close()
            raise
        self._keep(node, connection)

    def has_been_silent(self, node: int, began: float, end: float) -> bool:
        """Notes an attempt that has timed out, and reports whether its node has had the whole time of silence.

        A call that comes late from a queue proves nothing alone, but a series of such calls does.
        """
        with self._lock:
            if node != self.current:  # another thread has seen it fail
                return True
            self._unanswered_since = min(self._unanswered_since, began)
            return end - self._unanswered_since >= self._silence

    def leave(self, node: int) -> None:
        """Moves to the node after a failed one, unless another thread has already done so."""
        with self._lock:
            if node == self.current:
                self.current = (node + 1) % self.nodes
                self._unanswered_since = math.inf
                self._close_idle()

    def fall_back(self) -> None:
        """Lets new connections ask for a standby.

        The first attempt to return gets a head start. The failed node may have been on a standby's machine, and the
        other nodes then need a moment to notice that this standby is gone.
        """
        with self._lock:
            if not self._uses_standby:
                self._uses_standby = True
                self._head_start_end = time.monotonic() + self._silence / 8

    def _open(self, node: int, end: float) -> Connection:
        if not self._uses_standby:
            return self._log_in(node, end, on_standby=False)
        try:
            return self._log_in(node, end, on_standby=True)
        except NoAnswer:
            raise
        except ConnectionLost as error:
            refusal = error

        # PgBouncer refuses the option, for example. The usual login shows the real error, unless it is held.
        try:
            return self._log_in(node, end, on_standby=False)
        except NoAnswer as error:
            raise NoAnswer(f"{error}, and the login on a standby has failed: {refusal}") from None

    def _log_in(self, node: int, end: float, on_standby: bool) -> Connection:
        limit = self.next_limit(end)
        address = self._resolver.resolve(self._addresses[node], limit)
        connection = drivers.installed_driver()(through_standby(address) if on_standby else address, limit)
        connection.on_standby = on_standby
        if connection.has_ended():
            connection.close()
            raise ConnectionLost("the node has ended the session right after the login")

        with self._lock:
            if self._uses_standby and not on_standby:  # there is a primary again
                self._uses_standby = False
                self._close_idle()
        return connection

    def _begin_return(self, node: int) -> None:
        """Tries the usual login in a new thread, if that is due."""

        def run() -> None:
            try:
                self._keep(node, self._log_in(node, math.inf, on_standby=False))
            except ConnectionLost:
                self._next_return = time.monotonic() + RETURN_PAUSE

        with self._lock:
            if time.monotonic() < self._next_return or (self._return and self._return.is_alive()):
                return
            thread = threading.Thread(target=run, daemon=True)
            thread.start()
            self._return = thread

    def _idle_connection(self, node: int, end: float) -> Connection | None:
        """Returns a connection that is still alive, so that a write on it does not end with an unknown outcome."""
        while True:
            with self._lock:
                if node != self.current or not self._idle:
                    return None
                connection = self._idle.pop()
            if not connection.has_ended():
                break
            connection.close()

        is_recent = time.time() - connection.idle_since < TRUSTED_IDLE
        if is_recent or connection.responds(min(end, time.monotonic() + self._silence / 4)):
            return connection
        connection.close()
        return None

    def _keep(self, node: int, connection: Connection) -> None:
        """Keeps a connection on which the node has answered, unless the pool has moved on."""
        connection.idle_since = time.time()
        with self._lock:
            if node == self.current and (self._uses_standby or not connection.on_standby):
                self._unanswered_since = math.inf
                self._idle.append(connection)
            else:
                connection.close()

    def _close_idle(self) -> None:
        while self._idle:
            self._idle.pop().close()
