"""Describes faults in the app's code, for raytx and for the app's log."""

import logging
import sysconfig
import traceback
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Final

from .envelope import Envelope
from .hazards.rules import Hazard, tagged
from .lending.app_errors import HazardError

LOGGER: Final = logging.getLogger("raytx_web")
WARNINGS_MAX: Final = 20
_PLACES_MAX: Final = 1_000
# A hazard's further places are only logged, so that the answers have room for other warnings.
_REPEATED_PLACES_MAX: Final = 4
_NOT_THE_APP: Final = ("<", f"{Path(__file__).parent}/", f"{sysconfig.get_path('stdlib')}/")
_INSTALLED: Final = ("/site-packages/", "/dist-packages/", "/raytx/lending/")


def app_line(stack: traceback.StackSummary) -> str:
    """Return the last line outside of libraries, in parentheses; "" if there is none."""
    for frame in reversed(stack):
        if is_app_file(frame.filename):
            return f" ({Path(frame.filename).name}, line {frame.lineno}, in {frame.name})"
    return ""


def is_app_file(file: str) -> bool:
    return not (file.startswith(_NOT_THE_APP) or any(part in file for part in _INSTALLED))


class Warnings:
    """The latest warnings about one app, which each answer repeats for raytx."""

    def __init__(self) -> None:
        self.texts: tuple[str, ...] = ()
        self._places: set[tuple[Hazard, str]] = set()

    def add_hazard(self, hazard: Hazard, place: str, text: str) -> None:
        """Warn once for each place, because the text names a request, whose path may vary."""
        if (hazard, place) not in self._places and len(self._places) < _PLACES_MAX:
            self._places.add((hazard, place))
            place_count = sum(one == hazard for one, _ in self._places.copy())
            fits_in_answers = place_count <= _REPEATED_PLACES_MAX
            if fits_in_answers:
                self.add(tagged(hazard, text))
            else:
                warn_once(tagged(hazard, text))

    def add(self, text: str) -> None:
        warn_once(text)
        if text not in self.texts:
            self.texts = (*self.texts, text)[-WARNINGS_MAX:]


@lru_cache(1_000)
def warn_once(text: str) -> None:
    LOGGER.warning("%s", text)


@dataclass(frozen=True, slots=True)
class RequestHazards:
    """Refuses the hazards that show only after a request, as far as its envelope asks for that."""

    _envelope: Envelope
    _warnings: Warnings

    def meet(
        self, hazard: Hazard, place: str, text: str, stack: traceback.StackSummary | None = None
    ) -> None:
        """`place` tells the occurrences of a hazard apart, and `stack` leads to the app's line."""
        if hazard not in self._envelope.refuses:
            line = app_line(stack) if stack else ""
            self._warnings.add_hazard(hazard, place + line, text + line)
            return
        error = HazardError(text)
        error.stack = stack or traceback.StackSummary()
        error.ending = self._envelope.rules.how_to_allow(hazard)
        raise error
