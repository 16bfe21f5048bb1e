"""Lists what a web service's endpoints do outside their database, as its middleware reports it."""

from collections.abc import Callable
from pathlib import PurePath
from typing import Final

from raytx.actors.runtime.databases.web.envelope import EFFECTS, WebEffect, WebReply
from raytx.orchestrator.limits import clipped
from raytx.orchestrator.values.redaction import redact

_FOUND: Final = (
    "these effects of web service {!r} are outside its database. An abort does not undo them, and "
    "this test is about to repeat them:"
)
_NONE: Final = "the first requests to web service {!r} had no visible effect outside its database."
_UNSEEN: Final = (
    "The test cannot see the work of compiled libraries (uvloop, gRPC, librdkafka), writes to "
    "files that are already open, callbacks, or anything that follows the response."
)
_UNKNOWN: Final = (
    "the middleware of web service {!r} does not list effects outside its database, such as "
    "emails, which this test is about to repeat: upgrade raytx-web to see them"
)


class EffectList:
    """`tell` prints some lines at once, so that the user can stop the test."""

    def __init__(self, service: str, tell: Callable[[str], None]) -> None:
        self._service = service
        self._tell = tell
        self._lines: dict[tuple[str, ...], str] = {}
        # How many lines have been told; -1 before the first report.
        self._told = -1
        self._is_supported: bool | None = None

    @property
    def notes(self) -> tuple[str, ...]:
        return tuple(f"outside the database, {line}" for line in self._lines.values())

    def add(self, operation: str, reply: WebReply) -> None:
        self._is_supported = EFFECTS in reply.knows
        for effect in reply.effects:
            line = f"{effect.request} {effect.action} {effect.target}{effect.place}"
            self._lines.setdefault((operation, *_kind_of(effect)), clipped(redact(line)))

    def tell_news(self) -> None:
        """Call this after each run of a flow."""
        if self._is_supported is None or self._told == len(self._lines):
            return
        new = list(self._lines.values())[max(self._told, 0) :]
        self._told = len(self._lines)
        if not self._is_supported:
            self._tell(_UNKNOWN.format(self._service))
            return
        heading = (_FOUND if new else _NONE).format(self._service)
        self._tell("\n".join([heading, *(f"  {line}" for line in new), _UNSEEN]))


def _kind_of(effect: WebEffect) -> tuple[str, str, str]:
    """One line of the app may name another file in every request."""
    is_path = effect.target.startswith("/")
    return effect.action, PurePath(effect.target).suffix if is_path else effect.target, effect.place
