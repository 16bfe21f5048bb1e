"""What the health rules report, and how the reports are grouped by their common cause."""

from collections.abc import Iterable, Mapping, Sequence
from enum import StrEnum
from functools import partial
from typing import Any, NamedTuple


class Severity(StrEnum):
    # Requests are being refused, or something is making no progress.
    BAD = "bad"
    # The problem needs attention, but transactions still run.
    WARN = "warn"


class Advice(NamedTuple):
    severity: Severity
    what: str
    do: str
    # When the problem began in Unix ms, or 0 if that is not known.
    since_ms: int = 0
    # `what` as a short phrase, without any exception.
    brief: str = ""
    # The parts of the deployment that this problem disrupts, such as "service payment".
    disrupts: Sequence[str] = ()
    # The parts whose disruption would explain this problem, the most likely one first.
    depends_on: Sequence[str] = ()
    # The console's filters for the aborted transactions that a redrive would run again.
    aborted: Mapping[str, str] = {}
    rule: str = ""

    def to_json(self) -> dict[str, Any]:
        return {name: getattr(self, name) for name in ("severity", "what", "do", "since_ms")}


problem, warning = partial(Advice, Severity.BAD), partial(Advice, Severity.WARN)


class Incident(NamedTuple):
    """A cause with its consequences. Only the cause's remedy is shown, since it ends them too."""

    cause: Advice
    consequences: Sequence[Advice]

    @property
    def severity(self) -> Severity:
        return min((one.severity for one in (self.cause, *self.consequences)), key=urgency)

    @property
    def headline(self) -> str:
        """A lone warning keeps its exception, which is then the best clue to its cause."""
        is_outage = self.cause.disrupts and self.cause.severity is Severity.BAD
        is_folded = self.consequences or is_outage or self.cause.aborted
        return self.cause.brief if is_folded and self.cause.brief else self.cause.what

    @property
    def counts(self) -> list[str]:
        return list(dict.fromkeys(one.brief or one.what for one in self.consequences))

    @property
    def details(self) -> list[str]:
        """The full texts that the headline and the counts have shortened."""
        shown = {self.headline, *self.counts}
        return [one.what for one in (self.cause, *self.consequences) if one.what not in shown]


def urgency(severity: Severity) -> int:
    return list(Severity).index(severity)


def incidents(advice: Iterable[Advice]) -> list[Incident]:
    """Group problems by cause, the worst first. A part's first disruption explains the others."""
    found, first = list(advice), dict[str, int]()
    for index, one in enumerate(found):
        first = dict.fromkeys(one.disrupts, index) | first
    causes = [_cause_of(index, found, first) for index in range(len(found))]
    groups = [
        Incident(cause, [one for at, one in enumerate(found) if causes[at] == index != at])
        for index, cause in enumerate(found)
        if causes[index] == index
    ]
    return sorted(groups, key=lambda incident: urgency(incident.severity))


def _cause_of(index: int, found: Sequence[Advice], first: Mapping[str, int]) -> int:
    chain = [index]
    while True:
        causes = (first[part] for part in found[chain[-1]].depends_on if part in first)
        cause = next((one for one in causes if one != chain[-1]), None)
        if cause is None:
            return chain[-1]
        if cause in chain:
            # Problems that explain each other must not all be hidden.
            return min(chain[chain.index(cause) :])
        chain.append(cause)
