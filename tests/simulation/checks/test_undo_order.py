"""The check of the order of rollbacks accepts a correct history, and reports a broken one."""

import pytest

from raytx import RollbackOrder
from raytx.wire.log_messages import AppendResult, AppendStatus
from raytx.wire.messages import Command, Kind, Reply, Status
from raytx.wire.records import Begun, Decided, Decision, LoggedStep, Resolved, Staged
from simulation.engine.observers.undo_order import UndoOrder
from unit.orchestrator.core.flows.flow_bench import flow_of

TXN = "0" * 32
STORED = AppendResult(AppendStatus.STORED)


async def nothing(tx, _): ...


def command(step, kind):
    return Command(TXN, step, kind, attempt=1, epoch=1, operation="take")


def reply(step, kind, status, **fields):
    return Reply(TXN, step, kind, 1, status, **fields)


def aborted(**options):
    """Return the check of a flow that has taken a GPU, and has called the cloud for a machine."""
    flows = {("order", 1): flow_of(nothing, **options)}
    check = UndoOrder(flows, {TXN: Decided(TXN, Decision.ABORT, at_ms=0)})
    records = [Begun(TXN, "key", b"", "order", 1, b"", 0, 0, 0, is_flow=True)]
    for number, name in enumerate(("gpu", "machine")):
        records.append(Staged(TXN, number, 0, [], [LoggedStep(name, "stock", "take")]))
    check.note_stored((record, STORED) for record in records)
    check.note_reply(reply("gpu", Kind.PREPARE, Status.YES))
    check.note_call(command("machine", Kind.PREPARE))
    return check


@pytest.mark.parametrize(
    ("answer", "is_early"),
    [
        (reply("machine", Kind.PREPARE, Status.YES), True),
        (reply("machine", Kind.PREPARE, Status.NO, code="E_UNAVAILABLE"), True),
        (reply("machine", Kind.ROLLBACK, Status.ERROR), True),
        (reply("machine", Kind.ROLLBACK, Status.ACK), False),
        (reply("machine", Kind.ROLLBACK, Status.WORKING, is_unsent=True), False),
        (reply("machine", Kind.PREPARE, Status.NO, code="SOLD_OUT"), False),
    ],
)
def test_a_rollback_is_early_while_a_later_step_may_have_its_effect(answer, is_early):
    check = aborted()
    check.note_reply(answer)
    found = check.note_command(command("gpu", Kind.ROLLBACK))
    assert ("undoes gpu before machine" in found) is is_early


def test_a_resolved_step_and_the_parallel_order_are_no_finding():
    parallel = aborted(rollback_order=RollbackOrder.PARALLEL)
    resolved = aborted()
    resolved.note_stored([(Resolved(TXN, "machine", Decision.ABORT, "ann", "", 0), STORED)])
    for check in parallel, resolved:
        assert check.note_command(command("gpu", Kind.ROLLBACK)) == ""
