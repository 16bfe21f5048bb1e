"""The result of a check: the first and the worst violation of every invariant, and counts."""

from collections import Counter
from typing import Any

import msgspec
from rich.console import Group, RenderableType
from rich.markup import escape
from rich.table import Table
from rich.text import Text

from raytx.checkers.lettered_rule import LetteredRule


class Invariant(LetteredRule):
    """The invariants, each identified by a letter. The most severe invariant comes first."""

    ATOMIC = "A", "final states agree with each other and with the logged decision"
    DECIDED = "D", "a transaction has one decision, ever"
    KEPT = "K", "every acknowledged outcome is in the log; an abort left no effect"
    CONSERVED = "C", "stock and money are conserved, in integers"
    NOT_OVERSOLD = "O", "nothing is below zero at any point of a ledger"
    PAID = "P", "an order is captured at most once, and only if it committed, less its refunds"
    EXACTLY_ONCE = "X", "effects are unique; an unknown request applied once or not at all"
    LEGAL = "M", "all state transitions are legal"
    ISOLATED = "I", "no reader saw held goods or money as available, or an aborted order sold"
    ACYCLIC = "G", "no cycle of dependencies between transactions and readers, and no lost write"
    SERIAL = "S", "results, refusals, snapshots and states equal a serial run in the log's order"
    NO_ORPHAN = "H", "nothing is held or locked without an open transaction"
    LIVE = "L", "every transaction ended within the time limit after the last fault"
    FENCED = "F", "epochs only rise"
    REPLAYED = "R", "the state equals a replay of the ledger"
    BOUNDED = "B", "memory, queues and files are within their caps"
    ENOUGH = "N", "the run had enough commits, aborts and duplicates"


def verdict(what: str, *, ok: bool) -> str:
    return f"[bold green]{what} ok[/bold green]" if ok else f"[bold red]{what} FAILED[/bold red]"


class Violation(msgspec.Struct, frozen=True):
    """One violation of an invariant. `about` names the transaction, key, SKU, account or file.

    `weight` ranks violations of the same invariant, for example by the number of wrong units.
    """

    invariant: Invariant
    about: str
    text: str
    weight: int = 1

    def __str__(self) -> str:
        about = f" {self.about}:" if self.about else ""
        return f"{self.invariant}{about} {self.text}"


class Findings(msgspec.Struct):
    """The violations of one invariant: their number, the first one and the worst one."""

    count: int
    first: Violation
    worst: Violation


class CheckReport(msgspec.Struct):
    """The broken invariants, counts of what was examined, and the checks that were left out."""

    findings: dict[Invariant, Findings] = msgspec.field(default_factory=dict)
    counts: Counter[str] = msgspec.field(default_factory=Counter)
    left_out: list[str] = msgspec.field(default_factory=list)

    @property
    def ok(self) -> bool:
        return not self.findings

    @property
    def violations(self) -> int:
        return sum(found.count for found in self.findings.values())

    @property
    def worst(self) -> Violation | None:
        return next(
            (
                self.findings[invariant].worst
                for invariant in Invariant
                if invariant in self.findings
            ),
            None,
        )

    def add(
        self, invariant: Invariant, about: str, text: str, *, weight: int = 1, times: int = 1
    ) -> None:
        found = self.findings.get(invariant)
        violation = Violation(invariant, about, text, weight)
        if found is None:
            self.findings[invariant] = Findings(times, violation, violation)
            return
        found.count += times
        if weight > found.worst.weight:
            found.worst = violation

    def equal(self, invariant: Invariant, about: str, what: str, found: int, expected: int) -> None:
        """Add a violation if two numbers differ; its weight is the difference."""
        if found != expected:
            text = f"{what} is {found}, but must be {expected}"
            self.add(invariant, about, text, weight=abs(found - expected))

    def to_json(self) -> dict[str, Any]:
        return {
            "ok": self.ok,
            "violations": self.violations,
            "by_invariant": {invariant.value: 0 for invariant in Invariant}
            | {invariant.value: found.count for invariant, found in self.findings.items()},
            "worst": None if self.worst is None else str(self.worst),
            "findings": {
                invariant.value: {"first": str(found.first), "worst": str(found.worst)}
                for invariant, found in self.findings.items()
            },
            "counts": dict(self.counts),
            "left_out": self.left_out,
        }

    def render(self) -> RenderableType:
        counts = (f"{name.replace('_', ' ')} {count:,}" for name, count in self.counts.items())
        notes = [", ".join(counts), *(f"not checked: {text}" for text in self.left_out)]
        head = verdict("history", ok=True)
        dimmed = Text("\n".join(notes), "dim")
        if self.ok:
            return Group(f"{head}: {len(Invariant)} invariants hold", dimmed)
        table = Table("", "invariant", "count", "first", "worst")
        for invariant in filter(self.findings.__contains__, Invariant):
            found = self.findings[invariant]
            first = escape(str(found.first))
            worst = "" if found.worst is found.first else escape(str(found.worst))
            table.add_row(invariant.value, invariant.meaning, f"{found.count:,}", first, worst)
        head = f"[bold red]history BROKEN[/bold red]: {self.violations:,} violations"
        return Group(head, table, dimmed)
