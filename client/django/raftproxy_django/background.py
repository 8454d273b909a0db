"""Work in other threads."""

import threading
import time
from collections.abc import Callable

from .drivers import ConnectionLost

PAUSE = 1  # seconds after an attempt that has failed


def wait_until(is_done: Callable[[], bool], end: float) -> None:
    """Waits for another thread, but not beyond the given time.

    It polls, because an exception from a signal handler can leave an Event or a Future locked, and makes Thread.join
    mark a running thread as ended.
    """
    while not is_done() and time.monotonic() < end:
        time.sleep(0.001)


class Background:
    """Runs attempts for which no call has to wait: one at a time, and with a pause after each failure."""

    def __init__(self) -> None:
        self.has_ended = True  # the latest attempt
        self._next = 0.0  # when the next attempt may begin
        self._starting = threading.Lock()
        self._running = threading.Lock()  # only the attempt's own thread holds it, so no signal can leave it locked

    def begin(self, attempt: Callable[[], None]) -> None:
        """Begins an attempt, if one is due."""
        with self._starting:
            if self._running.locked() or time.monotonic() < self._next:
                return
            self._next = time.monotonic() + PAUSE  # the thread may be slow to start, or never start
            self.has_ended = False
        threading.Thread(target=self._run, args=[attempt], daemon=True).start()

    def _run(self, attempt: Callable[[], None]) -> None:
        with self._running:
            try:
                attempt()
                self._next = 0
            except ConnectionLost:
                self._next = time.monotonic() + PAUSE
            self.has_ended = True
