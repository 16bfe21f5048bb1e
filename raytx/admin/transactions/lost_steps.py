"""Finds the direct steps that a lost run has left in the services' own databases."""

from collections.abc import Iterator
from functools import partial

import msgspec

from raytx.actors.runtime.databases.protocol.barriers import Barrier, Stage
from raytx.deploy.databases.own_databases import ServiceDatabases
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.orchestrator.wire.ids import began_ms_of
from raytx.orchestrator.wire.receipt_names import LostPeriod, OrderName
from raytx.orchestrator.wire.records import StoredTransaction


class LostStep(msgspec.Struct, frozen=True):
    """A direct step whose changes stand, although the log has lost its transaction.

    `state` is APPLIED, COMMITTED or KEPT. Nothing will finish or undo an applied one.
    """

    key: str
    step: str
    service: str
    state: str
    transaction: str
    began_ms: int


def lost_steps(log: LogReader, databases: ServiceDatabases, lost: LostPeriod) -> Iterator[LostStep]:
    is_lost = partial(_is_lost, log, lost)
    found = databases.ask(lambda database: list(filter(is_lost, database.barriers())))
    for service, barriers in found.items():
        for _, owner, stage, contents in barriers:
            began_ms = began_ms_of(owner)
            yield LostStep(contents.key, contents.step, service, stage.name, owner, began_ms)


def has_undone_step(databases: ServiceDatabases, order: StoredTransaction) -> bool:
    """Whether a lost run has aborted an undecided flow, and has finished one of its steps."""
    abandoned = order.flow.abandoned() if order.flow else {}
    for step in order.direct_steps:
        name = OrderName.of_step(order.begun, step.name)
        row = None
        if step.service in databases.reached and step.name not in abandoned:
            with databases.trying(step.service):
                row = databases.reached[step.service].receipt_of(name.encode())
        if row and row.identity == name.barrier and row.execution in (Stage.UNDONE, Stage.KEPT):
            return True
    return False


def _is_lost(log: LogReader, lost: LostPeriod, barrier: Barrier) -> bool:
    """Outside the lost period, a finished step may merely have outlived its transaction."""
    if not barrier.has_changes or began_ms_of(barrier.owner) >= lost.until_ms:
        return False
    is_recent = lost.proves(barrier.owner, "", log.watermark_ms)
    return (is_recent or barrier.stage is Stage.APPLIED) and not log.lookup(barrier.owner)
