"""Reads the children of many transactions at once: those of `tx.start`, and those of subflows."""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from raytx.orchestrator.storage.log_rows import (
    CHILD_LINKS,
    FLOW_KINDS,
    as_decided,
    children_of,
    decode_record,
    load_begun,
)
from raytx.orchestrator.storage.tables import Sql
from raytx.orchestrator.transaction_log.queries import newest_attempt
from raytx.orchestrator.wire.records import Sent
from raytx.orchestrator.wire.sends import OWN_SERVICE, StartStep, decode_send

_IS_SENT: Final = f"f.kind = {FLOW_KINDS[Sent]}"
_SENDERS: Final = f"""SELECT t.txn FROM transactions t
WHERE EXISTS (SELECT 1 FROM flow_records f WHERE f.txn = t.txn AND {_IS_SENT}) AND t.txn IN"""  # noqa: S608 - constants
_SENT: Final = f"""SELECT r.data FROM flow_records f JOIN records r USING (sequence)
WHERE {_IS_SENT} AND f.txn IN"""  # noqa: S608 - constants
_CALLERS: Final = f"SELECT label FROM {CHILD_LINKS} AND label IN"  # noqa: S608 - constants
_DECISIONS: Final = (
    "SELECT r.data FROM transactions t JOIN records r ON r.sequence = t.decided_sequence "
    "WHERE t.txn IN"
)


class ChildLink(NamedTuple):
    parent: str
    step: str
    key: str
    saga: str
    # The child's newest attempt, or "" if the start has not taken effect.
    transaction: str
    # "do" or "undo" for the child of a subflow, and whether a later try has replaced it.
    role: str = ""
    retried: bool = False


def child_links(sql: Sql, parents: Sequence[str]) -> list[ChildLink]:
    return [*_of_subflows(sql, parents), *_of_starts(sql, parents)]


def possible_parents(sql: Sql, transactions: Sequence[str]) -> set[str]:
    """Return those that have run a subflow, started a flow or sent an event, from indexes alone."""
    return {txn for query in (_SENDERS, _CALLERS) for (txn,) in sql.rows_in(query, transactions)}


def _of_subflows(sql: Sql, parents: Sequence[str]) -> Iterator[ChildLink]:
    children = sorted(load_begun(sql, children_of(sql, parents)), key=lambda one: one.transaction)
    calls = [(one, one.called_by) for one in children if one.called_by]
    tries = {(call.transaction, call.step, call.role, call.number) for _, call in calls}
    for one, call in calls:
        retried = (call.transaction, call.step, call.role, call.number + 1) in tries
        yield ChildLink(
            call.transaction, call.step, one.key, one.saga, one.transaction, call.role, retried
        )


def _of_starts(sql: Sql, parents: Sequence[str]) -> Iterator[ChildLink]:
    records = (decode_record(data).record for (data,) in sql.rows_in(_SENT, parents))
    targets = {(one.transaction, one.step): one.target for one in records if isinstance(one, Sent)}
    acted_on = sql.rows_in("SELECT DISTINCT txn FROM acts WHERE txn IN", [*targets.values()])
    newest = {txn: newest_attempt(sql, txn) for (txn,) in acted_on}
    for (data,) in sql.rows_in(_DECISIONS, parents):
        decided = as_decided(data)
        for step in decided.flow.performs if decided.flow else ():
            send = decode_send(step.request) if step.service == OWN_SERVICE else None
            if isinstance(send, StartStep):
                target = targets.get((decided.transaction, step.name), "")
                yield ChildLink(
                    decided.transaction, step.name, send.key, send.saga, newest.get(target, target)
                )
