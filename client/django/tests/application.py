"""A web application with sessions, for gunicorn and uvicorn. STORE is the URL of its store.

For the benchmark, ENGINE may be redis or table instead of raftproxy.
"""

import os

from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.cache import cache
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path
from django.views.decorators.cache import cache_page

STORE = os.environ["STORE"]


def with_raftproxy():
    return {
        "CACHES": {"default": {"BACKEND": "raftproxy_django.Cache", "LOCATION": STORE}},
        "SESSION_ENGINE": "raftproxy_django",
    }


def with_redis():
    return {
        "CACHES": {"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": STORE}},
        "SESSION_ENGINE": "django.contrib.sessions.backends.cache",
    }


def with_table():
    from psycopg.conninfo import conninfo_to_dict

    options = conninfo_to_dict(STORE)
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
    return {"DATABASES": {"default": database | {"CONN_MAX_AGE": None}}, "INSTALLED_APPS": ["django.contrib.sessions"]}


ENGINES = {"raftproxy": with_raftproxy, "redis": with_redis, "table": with_table}
settings.configure(
    SECRET_KEY="test",
    ALLOWED_HOSTS=["*"],
    ROOT_URLCONF=__name__,
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    LOGGING={  # without DEBUG, Django does not print why a request has failed
        "version": 1,
        "disable_existing_loggers": False,
        "handlers": {"stderr": {"class": "logging.StreamHandler", "level": "ERROR"}},
        "loggers": {"django.request": {"handlers": ["stderr"]}},
    },
    **ENGINES[os.environ.get("ENGINE", "raftproxy")](),
)


def login(request):
    request.session.cycle_key()
    request.session.update({"user": "u" * 100, "n": 0})
    return HttpResponse()


def read(request):
    return HttpResponse(status=200 if "user" in request.session else 401)


def write(request):
    if "user" in request.session:
        request.session["n"] += 1
    return read(request)


def logout(request):
    request.session.flush()
    return HttpResponse()


def count(request):
    cache.add(request.GET["key"], 0, timeout=None)
    return HttpResponse(str(cache.incr(request.GET["key"])))


@cache_page(3600)
def page(request):
    return HttpResponse("".join(f"<li>item {n * n}</li>" for n in range(2500)))  # about 50 kB


urlpatterns = [path(view.__name__, view) for view in (login, read, write, logout, count, page)]
application = get_wsgi_application()
asgi_application = get_asgi_application()

if settings.DATABASES.get("default", {}).get("NAME"):
    from django.core.management import call_command

    call_command("migrate", verbosity=0)
