"""Makes the calls that internal/suites/stores requests. agent_test.go there describes the protocol."""

import json
import logging
import sys
import threading
import time

import choose_driver  # noqa: F401
import django
from django.conf import settings
from django.contrib.sessions.backends.base import UpdateError
from django.core.cache.backends.redis import RedisCache

import raftproxy_django
from raftproxy_django import Cache, SessionStore

settings.configure(SECRET_KEY="test", CACHES={"default": {"BACKEND": "raftproxy_django.Cache"}})
django.setup()
logging.disable()

# Django's default is five minutes. On a busy machine, a value would expire during its test.
TIMEOUT = 24 * 3600

clients = {}
output = threading.Lock()


class Client:
    def __init__(self, url, prefix, limit):
        if url.startswith("redis:"):
            self.cache = RedisCache(url, {"TIMEOUT": TIMEOUT, "KEY_PREFIX": prefix})
        else:
            self.cache = Cache(url, {"TIMEOUT": TIMEOUT, "OPTIONS": {"PREFIX": prefix, "TIME_LIMIT": limit / 1000}})
        self.sessions = {}  # the object that has last created or loaded each session

    def session(self, key):
        store = SessionStore(key)
        store._cache = self.cache
        return store

    def advance(self, _, seconds):
        """Moves the wall clock of this process forward."""
        earlier = time.time
        time.time = lambda: earlier() + seconds

    def get(self, key, _):
        return self.cache.get(key)

    def set(self, key, value):
        self.cache.set(key, value)

    def set_page(self, key, value):
        self.cache.set(key, "<p>" * value)

    def get_page(self, key, _):
        return self.cache.get(key).count("<p>")

    def add(self, key, value):
        return self.cache.add(key, value)

    def incr(self, key, _):
        try:
            return self.cache.incr(key)
        except ValueError:
            return None

    def touch(self, key, _):
        return self.cache.touch(key)

    def delete(self, key, _):
        return self.cache.delete(key)

    def clear(self, *_):
        self.cache.clear()

    def login(self, _, value):
        session = self.session(None)
        session["value"] = value
        session.save()
        self.sessions[session.session_key] = session
        return session.session_key

    def load(self, key, _):
        self.sessions[key] = self.session(key)
        return self.sessions[key].get("value")

    def save(self, key, value):
        self.sessions[key]["value"] = value
        try:
            self.sessions[key].save()
        except UpdateError:
            return

    def logout(self, key, _):
        self.session(key).delete()


def answer(client, request):
    reply = {"id": request["id"]}
    try:
        reply["result"] = getattr(client, request["operation"])(request["key"], request["value"])
    except raftproxy_django.Error as error:
        reply |= {"error": type(error).__name__, "message": str(error)}
    except Exception as error:
        reply |= {"error": "unexpected", "message": repr(error)}
    with output:
        print(json.dumps(reply), flush=True)


for line in sys.stdin:
    request = json.loads(line)
    options = request["url"], request["prefix"], request["limit"]
    if options not in clients:
        clients[options] = Client(*options)
    threading.Thread(target=answer, args=(clients[options], request), daemon=True).start()
