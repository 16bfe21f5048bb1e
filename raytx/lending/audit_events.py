"""Listens to some of Python's audit events. A hook stays for good, so `patches` lists each use."""

import sys
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any


def listen_to(names: Iterable[str], listener: Callable[[str, tuple[Any, ...]], None]) -> None:
    """Call the listener for these events, and run no Python code for any others.

    A hook written in Python would slow down every audited call, such as `id` and `sys._getframe`.
    """

    def setter(name: str, _events: object, arguments: tuple[Any, ...]) -> None:
        listener(name, arguments)

    events = type("Events", (), {name: property(fset=partial(setter, name)) for name in names})()
    # The first hook assigns the arguments to the event's attribute, and the second discards them.
    sys.addaudithook(partial(setattr, events))
    sys.addaudithook(vars(events).pop)
