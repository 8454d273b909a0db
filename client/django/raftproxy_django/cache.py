"""The cache backend."""

import logging
import random
import re
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.exceptions import ImproperlyConfigured
from django.utils.encoding import force_bytes

from . import entries
from .drivers import Row
from .entries import Entry
from .errors import Error, NoRoom
from .nodes import Kind, Nodes, shared_nodes

log = logging.getLogger("raftproxy_django")

DEFAULTS: dict[str, Any] = {
    "PREFIX": "cache/",
    "SESSION_PREFIX": "session/",
    "SALT": "",
    "MAX_CONNECTIONS": 10,
    "TIME_LIMIT": 5,
}

# The limits of one statement. Its writes take effect together.
BATCH_KEYS = 50
BATCH_BYTES = 1 << 20
PAGE = 10000  # keys that clear() deletes with one statement

# These are the names of Django's cache sessions. Those of cached_db are only copies of rows, which clear() may delete.
SESSION_NAME = re.compile(r"django\.contrib\.sessions\.cache(?!d_db)")

MISSING = object()


def checked_options(given: dict[str, Any]) -> dict[str, Any]:
    if unknown := sorted(given.keys() - DEFAULTS.keys()):
        raise ImproperlyConfigured(f"raftproxy_django has no option {unknown[0]}. Use {', '.join(DEFAULTS)}.")
    options = DEFAULTS | given

    for name in "PREFIX", "SESSION_PREFIX":
        if not re.fullmatch(r"[a-z0-9/_-]{1,31}/", str(options[name])):
            raise ImproperlyConfigured(f"{name} must end with /, and have up to 32 characters of a-z, 0-9, _, - and /.")
    if options["SESSION_PREFIX"].startswith(options["PREFIX"]):
        raise ImproperlyConfigured("SESSION_PREFIX must not begin with PREFIX, or clear() would end all sessions.")

    for name, kinds in ("MAX_CONNECTIONS", int), ("TIME_LIMIT", int | float):
        if not isinstance(options[name], kinds) or options[name] <= 0:
            raise ImproperlyConfigured(f"{name} must be a positive number.")
    if not isinstance(options["SALT"], str):
        raise ImproperlyConfigured("SALT must be a string.")
    return options


class Cache(BaseCache):
    """A cache whose reads see all earlier writes, through any node. It evicts nothing."""

    def __init__(self, location: str | Sequence[str], params: dict[str, Any]) -> None:
        super().__init__(params)
        self._locations = (location,) if isinstance(location, str) else tuple(location) or ("",)
        self._options = checked_options(params.get("OPTIONS", {}))

    @property
    def _nodes(self) -> Nodes:
        return shared_nodes(self._locations, self._options["MAX_CONNECTIONS"], self._options["TIME_LIMIT"])

    def _key(self, name: Any, version: int | None = None) -> str:
        prefix: str = self._options["SESSION_PREFIX" if SESSION_NAME.match(str(name)) else "PREFIX"]
        return prefix + entries.hash_key(self._options["SALT"], self.make_and_validate_key(name, version))

    def _deadline(self, timeout: Any) -> int:
        """Even a value without a timeout expires, so that the cache never uses the room for permanent keys."""
        if timeout is DEFAULT_TIMEOUT:
            timeout = self.default_timeout
        seconds = entries.LONGEST_TTL if timeout is None else min(timeout, entries.LONGEST_TTL)
        return entries.now() + int(1000 * seconds)

    def _seal(self, key: str, entry: Entry) -> tuple[str | None, str]:
        return entries.seal(force_bytes(settings.SECRET_KEY), key, entry)

    def _unseal(self, key: str, text: str | None) -> Entry | None:
        return entries.unseal(
            [force_bytes(s) for s in (settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS)], key, text
        )

    def _call_each(self, call: str, arguments: Sequence[Row], end: float, kind: Kind) -> list[str | None]:
        """Makes a call for each list of arguments, with few statements, and returns the results."""
        largest = max((len(value) for one in arguments for value in one if value), default=1)
        count = max(1, min(BATCH_KEYS, BATCH_BYTES // largest))

        results: list[str | None] = []
        for start in range(0, len(arguments), count):
            part = arguments[start : start + count]
            sql = "SELECT " + ", ".join([call] * len(part))
            results += self._nodes.query(sql, [value for one in part for value in one], end, kind)[0]
        return results

    @property
    def _get_call(self) -> str:
        return f"raftable(%s, timeout_ms => {self._nodes.read_limit_ms})"  # the time limit makes it linearizable

    def _read(self, key: str, end: float) -> str | None:
        return self._call_each(self._get_call, [[key]], end, Kind.READ)[0]

    def _swap(self, key: str, old: str | None, new: tuple[str | None, str], end: float, kind: Kind) -> bool:
        return self._call_each("raftable_cas(%s, %s, %s, %s)", [[key, old, *new]], end, kind) == ["t"]

    def _update(
        self, key: str, change: Callable[[Entry | None], Entry | None], end: float, kind: Kind
    ) -> tuple[Entry, str | None] | None:
        """Atomically stores the result of change, unless it is None. It returns that entry and its text.

        A change that needs an existing entry, and may be applied twice, is a REPEATABLE_WRITE: once one swap has
        succeeded, a late copy finds another text.
        """
        while (began := time.monotonic()) < end:
            old = self._read(key, end)
            entry = change(self._unseal(key, old))
            if entry is None:
                return None
            new = self._seal(key, entry)
            if self._swap(key, old, new, end, kind):
                return entry, new[0]
            time.sleep(random.uniform(0, min(0.1, 4 * (time.monotonic() - began))))
        raise Error("40001", "too many clients are changing this key. Count with raftable_add() instead of incr().")

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        hashed = self._key(key, version)
        entry = self._unseal(hashed, self._read(hashed, self._nodes.deadline()))
        return entry.value if entry else default

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        names = {self._key(name, version): name for name in keys}
        texts = self._call_each(self._get_call, [[key] for key in names], self._nodes.deadline(), Kind.READ)
        found = zip(names.values(), map(self._unseal, names, texts), strict=True)
        return {name: entry.value for name, entry in found if entry}

    def set(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        self.set_many({key: value}, timeout, version)

    def set_many(self, data: dict[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> list[Any]:
        deadline = self._deadline(timeout)
        values = {self._key(name, version): Entry(deadline, entries.encode(value)) for name, value in data.items()}
        calls = [[key, *self._seal(key, entry)] for key, entry in values.items()]
        end = self._nodes.deadline()
        try:
            # If a suspended node had the first attempt, it could later overwrite a newer value.
            self._call_each("raftable_expiring(%s, %s, %s)", calls, end, Kind.WRITE)
        except NoRoom as error:
            log.warning("not cached: %s", error)
            self._delete(values, end)  # the old values must not remain
            return list(data)
        return []

    def add(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        """Raises NoRoom in a full table, because False would mean that the key exists."""
        new = Entry(self._deadline(timeout), entries.encode(value))
        end = self._nodes.deadline()
        return bool(self._update(self._key(key, version), lambda old: None if old else new, end, Kind.WRITE))

    def get_or_set(self, key: Any, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> Any:
        value = self.get(key, MISSING, version)
        if value is not MISSING:
            return value

        value = default() if callable(default) else default
        try:
            return value if self.add(key, value, timeout, version) else self.get(key, value, version)
        except NoRoom as error:
            log.warning("not cached: %s", error)
            return value

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        deadline = self._deadline(timeout)

        def renew(old: Entry | None) -> Entry | None:
            return Entry(deadline, old.data) if old else None

        return bool(self._update(self._key(key, version), renew, self._nodes.deadline(), Kind.REPEATABLE_WRITE))

    def incr(self, key: Any, delta: int = 1, version: int | None = None) -> Any:
        def add(old: Entry | None) -> Entry | None:
            return Entry(old.deadline, entries.encode(old.value + delta)) if old else None

        stored = self._update(self._key(key, version), add, self._nodes.deadline(), Kind.WRITE)
        if not stored:
            raise ValueError(f"the cache has no key {key!r}")
        return stored[0].value

    def delete(self, key: Any, version: int | None = None) -> bool:
        """Never loses a race. But two concurrent calls may both return True."""
        hashed = self._key(key, version)
        sql = f"SELECT {self._get_call}, raftable(%s, NULL)"
        [(text, _)] = self._nodes.query(sql, [hashed, hashed], self._nodes.deadline(), Kind.REPEATABLE_WRITE)
        return bool(self._unseal(hashed, text))

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        self._delete([self._key(name, version) for name in keys], self._nodes.deadline())

    def _delete(self, keys: Iterable[str], end: float) -> None:
        self._call_each("raftable(%s, NULL)", [[key] for key in keys], end, Kind.REPEATABLE_WRITE)

    def clear(self) -> None:
        """Deletes the keys under PREFIX, which include no session. The time limit applies to each page."""
        prefix = self._options["PREFIX"]
        page = f"SELECT key FROM raftable() WHERE starts_with(key, %s) LIMIT {PAGE}"
        sql = f"SELECT raftable(key, NULL) FROM ({page}) AS page"
        while True:
            end = self._nodes.deadline()
            self._read(prefix, end)  # the node catches up, because a list is local
            if len(self._nodes.query(sql, [prefix], end, Kind.REPEATABLE_WRITE)) < PAGE:
                return

    # Django's own versions of the following methods are not atomic, or make a call for each key.

    async def aincr(self, key: Any, delta: int = 1, version: int | None = None) -> Any:
        return await sync_to_async(self.incr)(key, delta, version)

    async def aget_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        return await sync_to_async(self.get_many)(keys, version)

    async def aset_many(
        self, data: dict[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        return await sync_to_async(self.set_many)(data, timeout, version)

    async def aget_or_set(
        self, key: Any, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Any:
        return await sync_to_async(self.get_or_set)(key, default, timeout, version)
