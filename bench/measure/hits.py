"""Requests pages through Django's cache: hits.py URL, of raftproxy or Redis. It prints the hit ratio."""

import random
import sys

from django.conf import settings
from django.core.cache.backends.redis import RedisCache

from raftproxy_django import Cache

PAGES, WARM_UP, REQUESTS = 5000, 6000, 10_000

settings.configure(SECRET_KEY="test")
url = sys.argv[1]
cache = RedisCache(url, {}) if url.startswith("redis:") else Cache(url, {})


def request(page: int) -> bool:
    """Reports whether the page was cached. Pages are random bytes, so compression cannot shorten them."""
    if cache.get(f"page{page}") is not None:
        return True
    content = random.Random(page)
    cache.set(f"page{page}", content.randbytes(content.randint(30_000, 100_000)), 3600)
    return False


zipf = [1 / rank for rank in range(1, PAGES + 1)]
hits = [request(page) for page in random.Random(1).choices(range(PAGES), zipf, k=WARM_UP + REQUESTS)]
print(f"{sum(hits[WARM_UP:]) / REQUESTS:.1%}")
