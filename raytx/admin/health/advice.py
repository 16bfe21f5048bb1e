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
    # The line that names the problem as the cause of others, if `brief` is a consequence.
    as_cause: str = ""
    # The parts of the deployment that this problem disrupts, such as "service payment".
    disrupts: Sequence[str] = ()
    # The parts whose disruption would explain this problem, the most likely one first.
    depends_on: Sequence[str] = ()
    # The console's filters for the aborted transactions that a redrive would run again.
    aborted: Mapping[str, str] = {}
    rule: str = ""

    def to_json(self) -> dict[str, Any]:
        return {name: getattr(self, name) for name in ("severity", "what", "do", "since_ms")}


problem = partial(Advice, Severity.BAD)
warning = partial(Advice, Severity.WARN)


class Incident(NamedTuple):
    """A cause with its consequences. The cause's remedy ends the consequences too."""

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
        return (is_folded and (self.cause.as_cause or self.cause.brief)) or self.cause.what

    @property
    def remedy(self) -> str:
        """An outage just after a deploy may be that release's fault, so its rollback is offered."""
        others = (one.do for one in self.consequences if one.aborted)
        return "; ".join([self.cause.do, *others])

    @property
    def counts(self) -> list[str]:
        own = [self.cause] if self.headline == self.cause.as_cause else []
        return list(dict.fromkeys(one.brief or one.what for one in (*own, *self.consequences)))

    @property
    def details(self) -> list[str]:
        """The full texts that the headline and the counts have shortened."""
        shown = {self.headline, *self.counts}
        return [one.what for one in (self.cause, *self.consequences) if one.what not in shown]


def urgency(severity: Severity) -> int:
    return list(Severity).index(severity)


def incidents(advice: Iterable[Advice]) -> list[Incident]:
    """Group problems by cause, the worst first. A part's first disruption explains the others."""
    found = list(advice)
    first = dict[str, int]()
    for index, one in enumerate(found):
        first = dict.fromkeys(one.disrupts, index) | first
    causes = [_cause_of(index, found, first) for index in range(len(found))]
    groups = [
        Incident(
            cause, [one for at, one in enumerate(found) if at != index and causes[at] == index]
        )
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
