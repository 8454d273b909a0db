"""Queues that serve threads in order. Unlike with a lock or a semaphore, a busy thread cannot starve the others."""

import itertools
import threading
from collections.abc import Callable
from typing import TypeVar

Result = TypeVar("Result")


class NoTurn(Exception):
    """A thread has not had its turn in time."""


class Turns:
    """A queue for each key. The first threads of a queue, up to its width, have their turn.

    A signal handler can raise an exception between any two instructions, as Celery's soft time limit does. So this
    class uses only plain locks. Semaphore, Event and contextmanager are written in Python, and may then skip a release.
    """

    def __init__(self, width: int = 1) -> None:
        self._width = width
        self._lock = threading.Lock()  # for the queues
        # Each thread waits for a lock of its own, its gate. A dict keeps the gates in order.
        self._queues: dict[str, dict[threading.Lock, None]] = {}

    def run(self, key: str, seconds: float, work: Callable[[], Result]) -> Result:
        """Calls work when it is this thread's turn. It raises NoTurn if that takes more than the given time."""
        gate = threading.Lock()
        gate.acquire()
        try:
            try:
                self._join(key, gate)
                if not gate.acquire(timeout=seconds):
                    raise NoTurn
                return work()
            finally:
                self._leave(key, gate)
        finally:
            self._leave(key, gate)  # an exception may have interrupted the first attempt

    def _join(self, key: str, gate: threading.Lock) -> None:
        with self._lock:
            queue = self._queues.setdefault(key, {})
            queue[gate] = None
            if len(queue) <= self._width:
                gate.release()

    def _leave(self, key: str, gate: threading.Lock) -> None:
        """Removes a gate if it is in the queue, and opens the first gates. Opening a gate again has no effect."""
        with self._lock:
            queue = self._queues.get(key, {})
            queue.pop(gate, None)
            for first in itertools.islice(queue, self._width):
                if first.locked():
                    first.release()
            if not queue:
                self._queues.pop(key, None)
