"""A cache backend and a session engine that use raftproxy's replicated table.

NODES = ["postgres://app@db1:6432/app", "postgres://app@db2:6432/app"]
CACHES = {"default": {"BACKEND": "raftproxy_django.Cache", "LOCATION": NODES}}
SESSION_ENGINE = "raftproxy_django"
"""

from .cache import Cache
from .errors import Error, NoRoom, OutcomeUnknown
from .sessions import SessionStore

__all__ = ["Cache", "Error", "NoRoom", "OutcomeUnknown", "SessionStore"]
