"""The threads of a process change a key in turn, because each swap that loses a race is a wasted write of the group."""

import threading
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

from .errors import Error


class Turns:
    """A lock for each key. Unlike threading.Lock, it serves threads in order, so a loop cannot starve the others."""

    def __init__(self) -> None:
        self._lock = threading.Lock()  # for the queues
        self._queues: dict[str, deque[threading.Event]] = {}  # the first thread of a queue has the turn

    @contextmanager
    def wait(self, key: str, seconds: float) -> Iterator[None]:
        mine = threading.Event()
        with self._lock:
            queue = self._queues.setdefault(key, deque())
            queue.append(mine)
            queue[0].set()

        try:
            if not mine.wait(seconds):
                raise Error(
                    "40001",
                    "the call has spent its time limit behind other threads that change this key, so nothing was "
                    "changed. Run raftproxy status. If the key is busy, count with raftable_add() instead of incr().",
                )
            yield
        finally:
            with self._lock:
                queue.remove(mine)
                if queue:
                    queue[0].set()
                else:
                    del self._queues[key]
