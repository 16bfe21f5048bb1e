"""What a parent knows about its steps at subflows; see `flows/subflow_steps`."""

from __future__ import annotations

from collections.abc import Collection

import msgspec


class Subflows(msgspec.Struct, eq=False):
    """A step has entries here only while it waits for its child; see `Transaction.waits`."""

    # The flow's services that are subflows.
    services: Collection[str] = ()
    # The latest report of each step's child; see `StepFacts.child`.
    reports: dict[str, str] = {}
    # For each step, and each code on which the flow has been tried, whether it has a fallback.
    catches: dict[str, dict[str, bool]] = {}

    def note_report(self, step: str, report: str) -> bool:
        """Return whether the report differs from the previous one."""
        if report == self.reports.get(step, ""):
            return False
        self.reports[step] = report
        return True

    def end_wait(self, step: str) -> None:
        self.reports.pop(step, None)
        self.catches.pop(step, None)
