"""Runs Django's own tests of caches and sessions: upstream.py TESTS URL. TESTS is that directory of Django's source."""

import sys

import django
from choose_driver import PATIENT
from django.conf import settings

TESTS, URL = sys.argv[1:]
sys.path.append(TESTS)

BACKEND = {"BACKEND": "raftproxy_django.Cache", "LOCATION": URL, "OPTIONS": PATIENT}
settings.configure(
    SECRET_KEY="test",
    USE_TZ=False,
    CACHES={"default": BACKEND},
    DEFAULT_AUTO_FIELD="django.db.models.AutoField",
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3"}},
    INSTALLED_APPS=["django.contrib.sessions", "cache", "sessions_tests"],
)
django.setup()

from cache import tests as caching  # noqa: E402
from django.test import TestCase, override_settings  # noqa: E402
from django.test.runner import DiscoverRunner  # noqa: E402
from sessions_tests import tests as sessions  # noqa: E402

import raftproxy_django  # noqa: E402


# Django skips its tests of eviction if there are no caches with these names.
@override_settings(CACHES=caching.caches_setting_for_tests(BACKEND, exclude={"cull", "zero_cull"}))
class Cache(caching.BaseCacheTests, TestCase):
    pass


class OurSessions(sessions.CacheSessionTests):
    backend = raftproxy_django.SessionStore


class CacheSessions(sessions.CacheSessionTests):
    pass


class CachedDatabaseSessions(sessions.CacheDBSessionTests):
    pass


sys.exit(bool(DiscoverRunner().run_tests(["__main__"])))
