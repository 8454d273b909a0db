"""Logins for which no call has to wait."""

import threading
import time
from collections.abc import Callable

from .drivers import ConnectionLost

PAUSE = 1  # seconds after an attempt that has failed


class Background:
    """Runs attempts in threads: one at a time, and with a pause after each failure."""

    def __init__(self) -> None:
        self._lock = threading.Lock()  # for starting a thread
        self._latest: threading.Thread | None = None
        self._next = 0.0  # when the next attempt may begin

    def begin(self, attempt: Callable[[], None]) -> None:
        """Begins an attempt, if one is due."""

        def run() -> None:
            try:
                attempt()
            except ConnectionLost:
                self._next = time.monotonic() + PAUSE

        with self._lock:
            if (self._latest and self._latest.is_alive()) or time.monotonic() < self._next:
                return
            thread = threading.Thread(target=run, daemon=True)
            thread.start()
            self._latest = thread

    def wait(self, end: float) -> None:
        """Waits until the latest attempt has ended, but not beyond the given time."""
        if self._latest and (seconds := end - time.monotonic()) > 0:
            self._latest.join(seconds)
