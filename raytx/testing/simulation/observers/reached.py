"""The counts with which raytx's own tests measure how much of the protocol a search covers."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field


@dataclass(slots=True)
class Reached:
    """What some runs have reached. All counts stay empty without the layers of those tests.

    Attributes:
        situations: the number of occurrences of each rare situation.
        failures: the same for each failure of the catalogue, by its number.
        work: the number of "commits" and "resumes" at services.
        under_faults: how many of those happened while faults were active.
    """

    situations: Counter[str] = field(default_factory=Counter)
    failures: Counter[str] = field(default_factory=Counter)
    work: Counter[str] = field(default_factory=Counter)
    under_faults: Counter[str] = field(default_factory=Counter)

    def add(self, other: Reached) -> None:
        self.situations.update(other.situations)
        self.failures.update(other.failures)
        self.work.update(other.work)
        self.under_faults.update(other.under_faults)

    def shares(self) -> dict[str, float]:
        """Return the share of the commits and of the resumes that happened under faults."""
        return {name: self.under_faults[name] / count for name, count in sorted(self.work.items())}
