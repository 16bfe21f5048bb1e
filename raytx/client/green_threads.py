"""Refuses to run where a library has replaced threads with greenlets.

A client's event loop blocks its thread in C code, which would freeze every greenlet of the program.
"""

import sys

from raytx.errors import config_error

# Each library, the module that does its patching, and that module's test for a patched module.
_PATCHERS = (
    ("gevent", "gevent.monkey", "is_module_patched"),
    ("eventlet", "eventlet.patcher", "is_monkey_patched"),
)
_THREADS = ("threading", "thread")
# Worker threads, such as those of an in-process deployment, wait for jobs with these modules.
_WAITS = ("select", "queue")


def refuse_green_threads(*, needs_workers: bool = False) -> None:
    """Raise E_CONFIG if gevent or eventlet has patched a module that raytx's threads need."""
    needed = _THREADS + _WAITS if needs_workers else _THREADS
    for library, patcher, test in _PATCHERS:
        if patcher in sys.modules and any(map(getattr(sys.modules[patcher], test), needed)):
            raise config_error(
                f"raytx needs real threads, but {library} has patched this process: use a worker "
                "with threads or asyncio, such as gunicorn's gthread, or call `raytx serve` over "
                "HTTP"
            )
