"""Refuses the hazards that show only after a request, as far as its envelope asks for that."""

import traceback
from dataclasses import dataclass

from .envelope import Envelope
from .hazards.rules import Hazard
from .lending.app_errors import HazardError
from .reports import Warnings, app_line


@dataclass(frozen=True, slots=True)
class RequestHazards:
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
