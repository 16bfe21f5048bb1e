"""Sends an operator's action to a coordinator."""

from __future__ import annotations

from raytx.orchestrator.core.effects import Effects, ReplyTo
from raytx.wire.messages import ActKind, ActRequest
from unit.orchestrator.core.coordinator_bench import NOW_MS, CoreBench

OPERATOR = ReplyTo("operator", 9)


def act(
    bench: CoreBench,
    kind: ActKind,
    transaction: str,
    step: str = "",
    *,
    who: str = "ann",
    reason: str = "why",
) -> Effects:
    return bench.core.act(
        OPERATOR,
        ActRequest(
            number=9,
            kind=kind,
            transaction=transaction,
            who=who,
            reason=reason,
            at_ms=NOW_MS,
            step=step,
        ),
        bench.now_ms,
    )
