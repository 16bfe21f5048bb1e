"""Finds the children of subflows for an operator: in the log, and among lost receipts."""

from collections.abc import Iterator

import msgspec

from raytx.deploy.databases.own_databases import ServiceDatabases
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.wire.ids import began_ms_of
from raytx.wire.receipt_names import ChildName, LostPeriod, OrderName
from raytx.wire.records import StoredTransaction, receipt_prefix


class LostSubflow(msgspec.Struct, frozen=True):
    """A `do` that has committed in the lost period, and that no transaction will undo.

    `key` is that of the order, or "" if it is unknown. `transaction` is the child's lost id.
    """

    key: str
    step: str
    transaction: str
    began_ms: int
    committed_in: list[str]


def lost_subflows(
    log: LogReader, databases: ServiceDatabases, lost: LostPeriod
) -> Iterator[LostSubflow]:
    receipts = databases.ask(lambda database: database.child_receipts(lost))
    by_name: dict[ChildName, dict[str, str]] = {}
    for service, rows in receipts.items():
        for name, transaction in rows:
            by_name.setdefault(name, {})[service] = transaction
    for name, sealers in by_name.items():
        transaction = max(sealers.values())
        is_undone = name._replace(role="undo") in by_name or name.role == "undo"
        is_lost = began_ms_of(transaction) < lost.until_ms and not log.lookup(transaction)
        if is_lost and not (is_undone or _has_owner(log, databases, name)):
            began_ms = began_ms_of(transaction)
            yield LostSubflow(name.key, name.step, transaction, began_ms, sorted(sealers))


def undone_step(log: LogReader, databases: ServiceDatabases, parent: StoredTransaction) -> str:
    """Return a subflow step of an undecided flow that a lost run has undone, or ""."""
    if not parent.flow:
        return ""
    for stage in parent.flow.stages:
        for step in stage.steps:
            order = OrderName(ChildName.of(parent.begun, step.name, "undo").encode())
            if step.service == step.operation and databases.having(order, "", log.watermark_ms):
                return step.name
    return ""


def _has_owner(log: LogReader, databases: ServiceDatabases, name: ChildName) -> bool:
    """Whether the order had committed too, or has since run the child again."""
    if not name.key:
        return False
    parent = log.by_key(name.key)
    if parent is None:
        return bool(databases.having(OrderName(receipt_prefix(name.key)), "", log.watermark_ms))
    children = log.load([], log.children([parent.begun.transaction]))
    return any(
        OrderName.of(child.begun).name == name.encode() and child.decided and not child.decided.code
        for child in children
    )
