"""Counts on one key for ten seconds: incr.py URL PROCESSES THREADS. It prints the rate, and the number of failures."""

import sys
import time
from concurrent.futures import ThreadPoolExecutor
from multiprocessing import get_context

from django.conf import settings

from raftproxy_django import Cache, Error

settings.configure(SECRET_KEY="test")
cache = Cache(sys.argv[1], {})
processes, threads = map(int, sys.argv[2:])


def count(end: float) -> int:
    failures = 0
    while time.monotonic() < end:
        try:
            cache.incr("n")
        except Error:
            failures += 1
    return failures


def count_in_threads(end: float) -> int:
    with ThreadPoolExecutor(threads) as pool:
        return sum(pool.map(count, [end] * threads))


cache.set("n", 0)
with get_context("fork").Pool(processes) as workers:
    began = time.monotonic()
    failed = sum(workers.map(count_in_threads, [began + 10] * processes, 1))
print(f"{cache.get('n') / (time.monotonic() - began):.0f}\t{failed}")
