"""The known clients that write from compiled code, where raytx cannot see what they send."""

import sys
import threading
from collections.abc import Callable
from pkgutil import resolve_name
from typing import Any, Final

from raytx.lending import patches
from raytx.lending.concurrency.forks import after_fork

# The module that shows that a client is in use, and the Python functions that its requests pass.
# Without such a function, any call may have used the client once the app has imported it.
_CLIENTS: Final[dict[str, tuple[str, ...]]] = {
    "grpc": ("grpc._common:serialize",),
    "MySQLdb.connections": ("MySQLdb.connections:Connection.query",),
    "psycopg": ("psycopg:Connection.wait", "psycopg:AsyncConnection.wait"),
    # Its cursors are compiled, so a connection that was opened before the call goes unnoticed.
    "psycopg2": ("psycopg2:_connect",),
    "ray": (
        "ray.actor:ActorHandle._actor_method_call",
        "ray.remote_function:RemoteFunction._remote",
    ),
    "uvloop": ("uvloop:Loop.run_forever",),
    "confluent_kafka": (),
    "curl_cffi": (),
    "primp": (),
    "pycurl": (),
    "pyreqwest": (),
    "rnet": (),
    "zmq": (),
}
_Wrap = Callable[[Callable[..., Any]], Callable[..., Any]]


class _Found:
    """The clients that this process has imported, and those of them whose functions are wrapped."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.imported = frozenset[str]()
        self.watched = frozenset[str]()

    def renew_lock(self) -> None:
        self.lock = threading.Lock()


_found: Final = _Found()
after_fork(_found.renew_lock)


def imported() -> set[str]:
    return {module for module in _CLIENTS if module in sys.modules}


def watch(wrap: _Wrap) -> frozenset[str]:
    """Wrap the functions of newly imported clients, and return all clients that are watched."""
    with _found.lock:
        for module in imported() - _found.imported:
            _found.imported |= {module}
            if _install(_CLIENTS[module], wrap):
                _found.watched |= {module}
        return _found.watched


def _install(targets: tuple[str, ...], wrap: _Wrap) -> bool:
    try:
        functions = {target: resolve_name(target) for target in targets}
    except ImportError, AttributeError:
        # Another version of the client may have other functions.
        return False
    for target, function in functions.items():
        patches.install(target, wrap(function))
    return bool(targets)
