"""Finds the steps that an operator has finished. Their ledger rows look like any others."""

from collections.abc import Sequence

from msgspec.structs import replace

from raytx.admin.timeline.steps import StepView
from raytx.orchestrator.values.redaction import redact
from raytx.orchestrator.wire.messages import ActKind, seal_name
from raytx.orchestrator.wire.pivots import is_pivot
from raytx.orchestrator.wire.records import WHOLE_TRANSACTION, Act, Decided, Record, Resolved


def with_resolutions(
    steps: Sequence[StepView], records: Sequence[Record], decided: Decided | None
) -> list[StepView]:
    """Set `resolved_by` and `answered_by` from all the records of a transaction."""
    by_step = {record.step: record.who for record in records if isinstance(record, Resolved)}
    acts = (record for record in records if isinstance(record, Act))
    resolvers = {act.step: act.who for act in acts if act.kind is ActKind.RESOLVE}
    found = []
    for step in steps:
        who = by_step.get(step.step) or by_step.get(seal_name(step.service), "")
        if decided and decided.is_resolved and _was_open_at(step, decided.at_ms):
            who = who or resolvers.get(WHOLE_TRANSACTION, "an operator")
        if is_pivot(step.operation):
            found.append(replace(step, answered_by=redact(resolvers.get(step.step, ""))))
        else:
            found.append(replace(step, resolved_by=redact(who)))
    return found


def _was_open_at(step: StepView, at_ms: int) -> bool:
    """A locking step does not count, because raytx itself releases its changes."""
    if step.stage is None or step.is_tombstone:
        return False
    if step.state not in ("ASKED", "PREPARED", "ROLLED_BACK"):
        return False
    return bool(step.prepared_ms) and not (step.abandoned and 0 < step.finished_ms < at_ms)
