"""What this process knows about the decimal context that an app's module sets at import.

A module sets the context of the thread that imports it. In a program, that context may also hold
the settings of the program itself, or of another app.
"""

import decimal
from typing import Any

STANDARD = decimal.Context(
    prec=28,
    rounding=decimal.ROUND_HALF_EVEN,
    Emin=-999_999,
    Emax=999_999,
    capitals=1,
    clamp=0,
    traps=[decimal.InvalidOperation, decimal.DivisionByZero, decimal.Overflow],
)


class AppDecimals:
    """The candidates for an app's decimal context.

    Attributes:
        live: the context of the thread that defined the app, which may still change.
        at_definition: a copy of that context from the moment the app was defined.
        known: the app's context, once it is certain.
    """

    # Whether the import of any app has changed a context. A module that two apps share runs only
    # for the first of them, so the second app's import no longer shows that module's settings.
    _was_any_changed = False

    def __init__(self) -> None:
        self.live = decimal.getcontext()
        self.at_definition = without_flags(self.live)
        self.known: decimal.Context | None = None

    @classmethod
    def is_untouched(cls) -> bool:
        """Return whether a module that is imported now starts as it would in a new process."""
        return not cls._was_any_changed and _is_standard(decimal.getcontext())

    @property
    def may_be_customised(self) -> bool:
        contexts = (self.live, self.at_definition)
        return not (self.is_untouched() and all(map(_is_standard, contexts)))

    def note_import(self, *, began_untouched: bool) -> None:
        """Note the end of the module, which may have set the context after it defined the app."""
        self.live = decimal.getcontext()
        self.at_definition = without_flags(self.live)
        self.known = self.at_definition if began_untouched else None
        AppDecimals._was_any_changed |= not _is_standard(self.live)


def without_flags(context: decimal.Context) -> decimal.Context:
    copy = context.copy()
    copy.clear_flags()
    return copy


def settings_of(context: decimal.Context) -> dict[str, Any]:
    """Return a context's settings as plain data, from which `context_with` rebuilds it."""
    names = ("prec", "rounding", "Emin", "Emax", "capitals", "clamp")
    traps = sorted(signal.__name__ for signal, is_set in context.traps.items() if is_set)
    return {name: getattr(context, name) for name in names} | {"traps": traps}


def context_with(settings: dict[str, Any]) -> decimal.Context:
    traps = [getattr(decimal, name) for name in settings["traps"]]
    options: dict[str, Any] = settings | {"traps": traps, "flags": []}
    return decimal.Context(**options)


def _is_standard(context: decimal.Context) -> bool:
    return settings_of(context) == settings_of(STANDARD)
