"""A site with a login, a rate limit and a cached page. README.md shows how to run it."""

import os
import time
from datetime import datetime

from django.conf import settings
from django.core.cache import cache
from django.core.management import execute_from_command_line
from django.http import HttpResponse
from django.shortcuts import redirect
from django.urls import path
from django.utils.crypto import constant_time_compare
from django.views.decorators.cache import cache_page
from django.views.decorators.http import require_POST

NODES = os.environ["NODES"].split()  # a URL for each node

# In a project, these settings belong in settings.py.
settings.configure(
    SECRET_KEY=os.environ["SECRET"],
    ALLOWED_HOSTS=["127.0.0.1", "localhost"],
    ROOT_URLCONF=__name__,
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    SESSION_ENGINE="raftproxy_django",
    CACHES={
        # Rate limits are never evicted. In a full table, a limited request fails instead of passing.
        "default": {
            "BACKEND": "raftproxy_django.Cache",
            "LOCATION": NODES,
            "OPTIONS": {"PREFIX": "strict/", "STRICT": True},
        },
        # After "raftproxy cache add cache/", the group evicts pages when the table fills up.
        "pages": {"BACKEND": "raftproxy_django.Cache", "LOCATION": NODES, "OPTIONS": {"PREFIX": "cache/"}},
    },
    # Without DEBUG, Django's own configuration would hide errors. Python's default prints them.
    LOGGING_CONFIG=None,
)


def text(line, status=200):
    return HttpResponse(line + "\n", content_type="text/plain", status=status)


def count_attempt(request):
    """Returns the number of attempts from the client's address in this minute, including this attempt."""
    key = f"login:{request.META['REMOTE_ADDR']}:{int(time.time()) // 60}"
    return 1 if cache.add(key, 1, timeout=120) else cache.incr(key)


@require_POST
def login(request):
    if count_attempt(request) > 5:
        return text("Too many attempts. Try again in a minute.", status=429)

    # Replace this check with your own, such as django.contrib.auth.authenticate.
    user, password = request.POST.get("user"), request.POST.get("password", "")
    if user != "ann" or not constant_time_compare(password, "secret"):
        return text("The user or the password is wrong.", status=403)

    request.session.cycle_key()  # a key from before the login must not become valid
    request.session["user"] = user
    return redirect("/")  # the middleware saves the session before it sends the redirect


@require_POST
def logout(request):
    request.session.flush()  # if the session remained, a slow request could save the user again
    return redirect("/")


def home(request):
    user = request.session.get("user")
    return text(f"You are logged in as {user}." if user else "You are not logged in.")


@cache_page(900, cache="pages")
def report(request):
    return text(f"This report was computed at {datetime.now().isoformat()}.")


urlpatterns = [path("", home), path("login", login), path("logout", logout), path("report", report)]

if __name__ == "__main__":
    execute_from_command_line()
