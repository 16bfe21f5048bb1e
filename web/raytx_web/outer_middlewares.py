"""Names the middlewares that a flow's requests skip."""

from typing import Any, Final

SKIPPED: Final = (
    "a flow's requests skip the middlewares around Join ({}): pass `whole_app=True` to Join to "
    "run them, or `whole_app=False` to keep skipping them"
)


def names_around(join: type, app: Any) -> list[str]:
    """Name the middlewares that a Starlette app has outside Join, from the outermost."""
    entries = getattr(app, "user_middleware", [])
    kinds = [getattr(entry.cls, "func", entry.cls) for entry in entries]
    # The app may have added a function that returns Join.
    factories = (at for at, kind in enumerate(kinds) if not isinstance(kind, type))
    position = kinds.index(join) if join in kinds else max(factories, default=0)
    return list(map(_name, entries[:position]))


def _name(entry: Any) -> str:
    # Starlette called them `options` before 0.35.
    options = getattr(entry, "kwargs", None) or getattr(entry, "options", {})
    named = options.get("dispatch") or entry.cls
    named = getattr(named, "func", named)
    return getattr(named, "__name__", type(named).__name__)
