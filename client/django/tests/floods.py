"""Floods the table beside Django REST framework's throttle: floods.py URL SETTINGS.

SETTINGS is the block with two caches from the manual. The table has 2 MiB, and evicts under the manual's prefix.
"""

import itertools
import logging
import os
import sys

import django
from django.conf import settings
from django.test import RequestFactory

from raftproxy_django import NoRoom

printed = {}
exec(sys.argv[2], printed)
for options in printed["CACHES"].values():
    options["LOCATION"] = sys.argv[1]
    options["OPTIONS"]["TIME_LIMIT"] = 120  # for a busy machine
settings.configure(
    SECRET_KEY="test",
    ALLOWED_HOSTS=["*"],
    REST_FRAMEWORK={"DEFAULT_AUTHENTICATION_CLASSES": [], "UNAUTHENTICATED_USER": None},
    **{name: value for name, value in printed.items() if name.isupper()},
)
django.setup()
logging.disable()

from django.core.cache import caches  # noqa: E402
from rest_framework.response import Response  # noqa: E402
from rest_framework.throttling import AnonRateThrottle  # noqa: E402
from rest_framework.views import APIView  # noqa: E402

from raftproxy_django import SessionStore  # noqa: E402


class Throttle(AnonRateThrottle):
    rate = "5/day"


class Guess(APIView):
    throttle_classes = (Throttle,)

    def get(self, request):
        return Response()


def admitted(address, requests):
    def is_admitted():
        try:
            return Guess.as_view()(RequestFactory().get("/", REMOTE_ADDR=address)).status_code == 200
        except NoRoom:
            return False

    return sum(is_admitted() for _ in range(requests))


def log_in(size):
    session = SessionStore()
    session["user"] = "x" * size
    session.save()


assert admitted("192.0.2.1", 30) == 5
assert admitted("192.0.2.2", 2) == 2

pages = caches["pages"]
pages.set("first", 1)
stored = 0
for batch in itertools.count():
    stored += 50 - len(pages.set_many({f"{batch}/{i}": 1 for i in range(50)}))
    if batch % 20 == 0:
        log_in(10)
    if stored > 25_000:  # they would take twice the table
        break
assert pages.get("first") is None
assert admitted("192.0.2.1", 30) == 0
assert admitted("192.0.2.3", 30) == 5

for size in 30_000, 1000, 1:
    try:
        while True:
            log_in(size)
    except NoRoom:
        pass
assert admitted("192.0.2.1", 30) == 0
assert admitted("192.0.2.2", 30) <= 3
assert admitted("192.0.2.4", 30) <= 5
assert pages.set_many({"page": os.urandom(20_000)}) == ["page"]
