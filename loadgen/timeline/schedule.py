"""Read the options `--at` as a timeline of faults, and refuse a timeline that cannot work."""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from pydantic import ValidationError

from raytx.definitions.definition import describe
from raytx.definitions.settings import FaultSettings
from raytx.errors import DefiniteError, invalid_input
from raytx.loadgen.clients.arrivals import SECONDS_MAX
from raytx.wire.timed_faults import FaultKind

KINDS: Final = {
    "kill": FaultKind.KILL,
    "freeze": FaultKind.FREEZE,
    "partition": FaultKind.PARTITION,
    "partition-replies": FaultKind.LOST_REPLIES,
}
_KIND_NAMES: Final = {kind: name for name, kind in KINDS.items()}
_TIME: Final = re.compile(r"([0-9]+(?:\.[0-9]+)?|\.[0-9]+)(ms|s|m|h)?")
_MS_BY_UNIT: Final = {"ms": 1, "s": 1_000, None: 1_000, "m": 60_000, "h": 3_600_000}
_NUMBER: Final = re.compile(r"[0-9]+(\.[0-9]*)?|\.[0-9]+")
_TAIL: Final = frozenset({"tail_ms", "tail_probability"})
_EXAMPLES: Final = "30s:kill=log, 10s..20s:partition=payment or 10s..20s:payment.transient=0.3"


@dataclass(frozen=True, slots=True)
class ScheduledFault:
    """A fault of one actor, whose times count from the first order. A kill ends as it begins.

    `actor` is spelled as the user gave it. Only a simulated failure has `values`.
    """

    begin_s: float
    end_s: float
    kind: FaultKind
    actor: str
    values: Mapping[str, float] = field(default_factory=dict)

    @property
    def what(self) -> str:
        """The fault without its times, as `--at` spells it."""
        if self.kind is FaultKind.SIMULATED:
            return " ".join(f"{self.actor}.{name}={value}" for name, value in self.values.items())
        return f"{_KIND_NAMES[self.kind]}={self.actor}"

    def __str__(self) -> str:
        if self.kind is FaultKind.KILL:
            return f"{self.begin_s:g}s:{self.what}"
        return f"{self.begin_s:g}s..{self.end_s:g}s:{self.what}"


def parse_timeline(texts: Iterable[str]) -> tuple[ScheduledFault, ...]:
    """Return the faults in the order of their beginnings, or raise E_INVALID_INPUT.

    The simulated failures that a service has for the same period become one fault.
    """
    parsed = sorted(map(_parse, texts), key=lambda fault: fault.begin_s)
    _refuse_overlaps(parsed)
    merged: dict[tuple[object, ...], ScheduledFault] = {}
    for fault in parsed:
        key = (fault.begin_s, fault.end_s, fault.kind, fault.actor)
        values = {**merged.get(key, fault).values, **fault.values}
        merged[key] = replace(fault, values=values)
    return tuple(merged.values())


def parse_seconds(option: str, text: str) -> float:
    """Read a time such as 500ms, 10s or 2m. A number without a unit counts seconds."""
    found = _TIME.fullmatch(text.strip())
    if found is None:
        raise invalid_input(f"{option}: {text!r} is not a time such as 500ms, 10s or 2m")
    seconds = float(found[1]) * _MS_BY_UNIT[found[2]] / 1_000
    if seconds > SECONDS_MAX:
        raise invalid_input(f"{option}: {text} is more than {SECONDS_MAX:,} s")
    return seconds


def parse_number(text: str) -> float | None:
    """Read the value of a simulated failure, and keep an integer as such."""
    if not _NUMBER.fullmatch(text):
        return None
    return int(text) if text.isdigit() else float(text)


def check_timeline(
    timeline: Sequence[ScheduledFault],
    load_s: float | None,
    throughout: Mapping[str, Mapping[str, float]],
) -> None:
    """Raise E_INVALID_INPUT for a fault that cannot strike.

    `load_s` is the time for which orders are placed, if known. `throughout` has the simulated
    failures of the whole run, by service.
    """
    for fault in timeline:
        if load_s is not None and (fault.begin_s >= load_s or fault.end_s > load_s):
            problem = f"orders are placed for only {load_s:g} s: raise --duration"
            raise _invalid(str(fault), problem)
        if fault.kind is not FaultKind.SIMULATED:
            continue
        own = FaultSettings.model_validate(fault.values).active
        if not own:
            raise _invalid(str(fault), "it would never strike: give a failure a value above 0")
        active = FaultSettings.model_validate({**throughout.get(fault.actor, {}), **own}).active
        if len(_TAIL & active.keys()) == 1 and _TAIL & own.keys():
            raise _invalid(str(fault), "give both tail_ms and tail_probability for that period")


def _parse(text: str) -> ScheduledFault:
    period, _, what = text.partition(":")
    name, _, value = (part.strip() for part in what.partition("="))
    if not name or not value:
        raise _invalid(text, f"write a fault as in {_EXAMPLES}")
    begin, has_end, end = period.partition("..")
    begin_s = parse_seconds(f"--at {text}", begin)
    end_s = parse_seconds(f"--at {text}", end) if has_end else begin_s
    if name in KINDS:
        fault = ScheduledFault(begin_s, end_s, KINDS[name], value)
    else:
        service, _, failure = name.rpartition(".")
        values = _simulated(text, service, failure, value)
        fault = ScheduledFault(begin_s, end_s, FaultKind.SIMULATED, service, values)
    if fault.kind is FaultKind.KILL:
        if has_end:
            raise _invalid(text, f"a kill has no end: write {fault}, or use freeze")
    elif end_s <= begin_s:
        example = replace(fault, end_s=begin_s + 10)
        raise _invalid(text, f"it needs an end that is after its beginning, as in {example}")
    return fault


def _simulated(text: str, service: str, failure: str, value: str) -> dict[str, float]:
    if not service:
        raise _invalid(text, f"the fault must be {', '.join(KINDS)} or SERVICE.FAILURE")
    if failure not in FaultSettings.model_fields:
        known = ", ".join(FaultSettings.model_fields)
        raise _invalid(text, f"there is no failure {failure!r}: choose from {known}")
    number = parse_number(value)
    if number is None:
        raise _invalid(text, f"{value!r} is not a single number such as 0.3")
    try:
        FaultSettings.model_validate({failure: number})
    except ValidationError as error:
        raise _invalid(text, describe(error)) from None
    return {failure: number}


def _refuse_overlaps(faults: Sequence[ScheduledFault]) -> None:
    """Of two equal faults at the same time, only one could take effect."""
    latest: dict[tuple[object, ...], ScheduledFault] = {}
    for fault in faults:
        key = (fault.kind, fault.actor, *fault.values)
        earlier = latest.get(key)
        if earlier and (fault.begin_s < earlier.end_s or fault.begin_s == earlier.begin_s):
            raise _invalid(str(fault), f"it overlaps with {earlier}: drop or move one of them")
        latest[key] = fault


def _invalid(text: str, problem: str) -> DefiniteError:
    return invalid_input(f"--at {text}: {problem}")
