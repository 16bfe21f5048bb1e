"""`raytx load --chaos PLAN`: a timeline that is drawn from a seed.

Only actors get faults, because the load would not survive the loss of the Ray head or the
supervisor. `raytx chaos` has a separate driver process for those faults.
"""

import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final, Self

from raytx.errors import invalid_input
from raytx.loadgen.clients.arrivals import SECONDS_MAX
from raytx.loadgen.timeline.schedule import KINDS, ScheduledFault
from raytx.wire.timed_faults import FaultKind

# `raytx chaos` calls a freeze "stop".
_KINDS: Final = {**KINDS, "stop": FaultKind.FREEZE}
_FIRST_MS: Final = (100, 1_000)
# The pause after a fault leaves time to replace a killed actor.
_PAUSE_MS: Final = (1_000, 3_000)
_LENGTH_MS: Final = (500, 4_000)
# These faults last long enough for a service to ask for the decision.
_LONG_MS: Final = (6_000, 9_000)
_LONG_SHARE: Final = 0.1
SECONDS_MIN: Final = 2


@dataclass(frozen=True, slots=True)
class RandomTimeline:
    """The plan of `--chaos`: any part of `seed=7,seconds=30,faults=kill+stop`, or `usual`."""

    seed: int = 1
    seconds: float = 60.0
    faults: tuple[FaultKind, ...] = (FaultKind.KILL, FaultKind.FREEZE)

    @classmethod
    def parse(cls, text: str) -> Self:
        readers: dict[str, Callable[[str], Any]] = {"seed": int, "seconds": float, "faults": str}
        values: dict[str, Any] = {}
        for part in [] if text == "usual" else text.split(","):
            name, _, value = part.strip().partition("=")
            if name in values:
                raise invalid_input(f"--chaos: {name} is given twice: choose one value")
            try:
                values[name] = readers[name](value)
            except KeyError, ValueError:
                raise invalid_input(
                    f"--chaos: {part!r} is not of the form seed=7, seconds=30 or faults=kill+stop"
                ) from None
        if "faults" in values:
            values["faults"] = _parse_kinds(values["faults"])
        found = cls(**values)
        if not 0 <= found.seconds <= SECONDS_MAX:
            raise invalid_input(
                f"--chaos: seconds must be from 0 to {SECONDS_MAX:,}; got {found.seconds}"
            )
        return found

    def span_s(self, load_s: float | None) -> float:
        """Return the time for faults in a load of `load_s`; raise E_INVALID_INPUT if too short."""
        span_s = self.seconds if load_s is None else min(self.seconds, load_s)
        if span_s < SECONDS_MIN:
            raise invalid_input(
                f"--chaos: no fault fits into {span_s:g} s: allow at least {SECONDS_MIN} s"
            )
        return span_s

    def draw(self, actors: Sequence[str], load_s: float | None) -> tuple[ScheduledFault, ...]:
        """Return faults that follow one another. The same arguments give the same faults."""
        span_ms = int(self.span_s(load_s) * 1_000)
        draw = random.Random(f"{self.seed}/timeline")
        victims = _victims(draw, actors)
        faults = []
        begin_ms = draw.randint(*_FIRST_MS)
        while begin_ms + min(_LENGTH_MS) <= span_ms:
            kind = draw.choice(self.faults)
            end_ms = min(span_ms, begin_ms + _length_ms(draw, kind))
            faults.append(ScheduledFault(begin_ms / 1_000, end_ms / 1_000, kind, next(victims)))
            begin_ms = end_ms + draw.randint(*_PAUSE_MS)
        return tuple(faults)


def _parse_kinds(text: str) -> tuple[FaultKind, ...]:
    names = [name.strip() for name in text.split("+")]
    for name in names:
        if name not in _KINDS:
            raise invalid_input(
                f"--chaos: {name!r} is not available here: choose from {', '.join(_KINDS)}, or "
                "see `raytx chaos --help` for other faults"
            )
    chosen = {_KINDS[name] for name in names}
    return tuple(kind for kind in KINDS.values() if kind in chosen)


def _length_ms(draw: random.Random, kind: FaultKind) -> int:
    if kind is FaultKind.KILL:
        return 0
    return draw.randint(*(_LONG_MS if draw.random() < _LONG_SHARE else _LENGTH_MS))


def _victims(draw: random.Random, actors: Sequence[str]) -> Iterator[str]:
    """Yield the actors in turn, so that each has the most time to recover."""
    order = draw.sample(list(actors), len(actors))
    while True:
        yield from order
