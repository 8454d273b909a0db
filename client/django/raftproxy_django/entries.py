"""The format of keys and values in the table. Later versions must still read it.

A key is a prefix and 32 characters of a SHA-256 hash. It does not depend on the secret, so a rotation cannot leave a
second copy of a session behind. A value is "v1 SIGNATURE DEADLINE DATA". The signature covers the key, so that other
users of the table can neither move a value nor make the application unpickle their own.
"""

import base64
import hashlib
import hmac
import math
import pickle
import time
import zlib
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

VERSION = "v1"
SHORTEST_TTL = 2  # seconds
LONGEST_TTL = 366 * 86400
COMPRESS_ABOVE = 1024  # bytes


class Entry(NamedTuple):
    deadline: int  # milliseconds since 1970. It is exact; a key can outlast its ttl by two seconds.
    data: str  # a pickle in base64

    @property
    def value(self) -> Any:
        return pickle.loads(base64.b64decode(self.data))


def now() -> int:
    return int(time.time() * 1000)


class Deferred:
    """A call that takes place when it is unpickled."""

    def __init__(self, function: Callable[[Any], Any], argument: object) -> None:
        self._call = function, (argument,)

    def __reduce__(self) -> tuple[Any, ...]:
        return self._call


def encode(value: object, compress: bool = False) -> str:
    data = pickle.dumps(value, 4)
    if compress and len(data) > COMPRESS_ABOVE:
        # The pickle decompresses itself, so the format stays the same, and every version can read it.
        packed = Deferred(pickle.loads, Deferred(zlib.decompress, zlib.compress(data, 1)))
        data = min(data, pickle.dumps(packed, 4), key=len)
    # With the padding, a counter does not grow, so it can still count in a full table.
    return base64.b64encode(data.ljust(24)).decode()


def shorten(digest: bytes) -> str:
    return base64.urlsafe_b64encode(digest[:24]).decode()


def hash_key(salt: str, name: str) -> str:
    return shorten(hashlib.sha256(f"{len(salt)} {salt}{name}".encode(errors="surrogatepass")).digest())


def signature(secret: bytes, key: str, body: str) -> str:
    return shorten(hmac.digest(secret, f"raftproxy django {VERSION} {key} {body}".encode(), "sha256"))


def seal(secret: bytes, key: str, entry: Entry) -> tuple[str | None, str]:
    """Returns the text and the ttl to store. After the deadline, the text is None, which deletes the key."""
    left = (entry.deadline - now()) / 1000
    body = f"{entry.deadline} {entry.data}"
    text = f"{VERSION} {signature(secret, key, body)} {body}" if left > 0 else None
    return text, f"{min(max(math.ceil(left), SHORTEST_TTL), LONGEST_TTL)} s"


def unseal(secrets: Sequence[bytes], key: str, text: str | None) -> Entry | None:
    """Returns None for a text that is missing, is past its deadline, or has no signature of one of the secrets."""
    parts = (text or "").split(" ", 2)
    if len(parts) != 3 or parts[0] != VERSION:
        return None
    _, found, body = parts
    if not any(hmac.compare_digest(found.encode(), signature(secret, key, body).encode()) for secret in secrets):
        return None

    deadline, data = body.split(" ")
    return Entry(int(deadline), data) if int(deadline) > now() else None
