"""Uses the cache under eventlet, which replaces threads by coroutines, and removes select.poll."""

import eventlet

eventlet.monkey_patch()

import os  # noqa: E402
import select  # noqa: E402

from choose_driver import PATIENT  # noqa: E402
from django.conf import settings  # noqa: E402

from raftproxy_django import Cache  # noqa: E402

assert not hasattr(select, "poll")
settings.configure(SECRET_KEY="test")
cache = Cache(os.environ["NODE_URLS"].replace("127.0.0.1", "localhost", 1).split(), {"OPTIONS": PATIENT})
pool = eventlet.GreenPool(20)

cache.set("green", 0)
assert sorted(pool.imap(cache.incr, ["green"] * 40)) == list(range(1, 41))

large = os.urandom(500_000)
list(pool.imap(cache.set, range(20), [large] * 20))
assert list(pool.imap(cache.get, range(20))) == [large] * 20
assert sum(pool.imap(cache.delete, [0] * 20)) == 1

# With more tasks than connections, the tasks get them in order. Otherwise some would have to wait for the end.
calls = []


def loop(task):
    while len(calls) < 300 or min(map(calls.count, range(12))) < 10:
        assert len(calls) < 20_000, "some tasks starve"
        cache.get("green")
        calls.append(task)


list(pool.imap(loop, range(12)))
