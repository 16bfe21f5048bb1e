"""Checks a flow's next move against what providers may have served in a run that was lost."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import partial

from raytx.orchestrator.core.effects import CoreCall
from raytx.orchestrator.core.flows import abandoned_steps
from raytx.orchestrator.core.flows.moves import Commit, Next, Send
from raytx.orchestrator.core.flows.what_if import is_certain
from raytx.orchestrator.core.policy import loss_rules
from raytx.orchestrator.core.policy.verdicts import ParkOrder
from raytx.orchestrator.core.recovery.served_requests import may_send
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.orchestrator.definitions.saga import Saga


def harm_of(
    txn: Transaction, following: Next, external: Collection[tuple[str, str]]
) -> ParkOrder | None:
    """Look for a step that would be rolled back at a provider, where it may have committed."""
    flow = txn.flow
    assert flow is not None
    unseen = set(txn.lost_run.served) - abandoned_steps.reached_by(following, flow)
    for step, is_refused in abandoned_steps.given_up_by(following, flow):
        stays = txn.must_keep(step.name, is_refused=is_refused, may_be_misnamed=bool(unseen))
        if stays and (step.service, step.operation) in external:
            return loss_rules.on_dropped_call(step.name, unseen)
    return None


def may_repeat(
    txn: Transaction, following: Next, call: CoreCall, newest: Mapping[str, Saga]
) -> bool:
    """Park the flow, and return False, if a served step might get another request."""
    assert txn.flow is not None
    run = txn.flow.run
    steps = []
    if isinstance(following, Commit) and run is not None:
        steps = run.performs
    elif isinstance(following, Send) and following.record is not None:
        steps = following.steps
    for step in steps:
        check = partial(is_certain, txn, step, call, newest)
        if not may_send(call, txn, step.name, step.request, check):
            return False
    return True
