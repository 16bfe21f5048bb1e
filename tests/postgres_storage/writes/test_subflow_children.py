"""The log begins and keeps the children of subflows by their parent's state, on both engines."""

from contextlib import closing

import pytest
from msgspec.structs import replace

from postgres_storage.log_of_both_engines import log  # noqa: F401 - a fixture
from raytx.errors import DefiniteError
from raytx.orchestrator.transaction_log.queries import TransactionQuery
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.values.labels import checked_labels, parse_labels
from raytx.wire.messages import FlowWait, SubflowCall
from raytx.wire.records import Begun, Decided, Ended, LoggedStep, Staged
from raytx.wire.subflows import PARENT_LABEL
from unit.orchestrator.transaction_log.log_bench import ABORT, DAY, NOW, begun, statuses

pytestmark = pytest.mark.gate_on_postgres

# ruff: noqa: F811 - the fixture


def parent_in(log) -> str:
    parent = replace(begun(log.id(NOW), "order"), is_flow=True)
    log.append(
        parent,
        Staged(
            parent.transaction,
            number=0,
            at_ms=NOW,
            answers=[],
            steps=[LoggedStep("open", "open", "open")],
        ),
    )
    return parent.transaction


def child_of(log, parent: str, number: int = 1, at_ms: int = NOW, *, is_undo=False) -> Begun:
    call = SubflowCall(parent, "open", is_undo, number)
    return replace(begun(log.id(at_ms), f"{call.role}.{number}"), called_by=call, began_ms=at_ms)


def ended(log, txn: str, at_ms: int = NOW) -> None:
    log.append(Decided(txn, ABORT, at_ms, "NO"), Ended(txn, at_ms), now_ms=max(at_ms, NOW))


def keys_after(log, days: range) -> list[str]:
    for day in days:
        log.purge(NOW + day * DAY)
    with closing(LogReader(log.path.read_log())) as reader:
        assert reader.verify() == []
        return sorted(one.key for one in reader.iterate())


def test_no_do_begins_after_the_parents_decision_and_no_undo_after_its_end(log) -> None:
    parent = parent_in(log)
    first = child_of(log, parent)
    assert statuses(log.append(first, Decided(parent, ABORT, NOW, "NO"))) == ["STORED"] * 2
    late = first, child_of(log, parent, 2), child_of(log, parent, is_undo=True)
    assert statuses(log.append(*late)) == ["STORED", "ALREADY_SENT", "STORED"]
    log.append(Ended(parent, NOW))
    too_late = child_of(log, parent, 2, is_undo=True), child_of(log, log.id(NOW), 3)
    assert statuses(log.append(*too_late)) == ["ALREADY_SENT"] * 2


def test_no_label_of_an_app_makes_a_transaction_a_child(log) -> None:
    parent = parent_in(log)
    child = child_of(log, parent)
    log.append(child, replace(begun(log.id(NOW), "other"), labels=(("raytx.parent", parent),)))
    with closing(LogReader(log.path.read_log())) as reader:
        assert reader.children([parent]) == [child.transaction]
        assert [link.transaction for link in reader.child_links([parent])] == [child.transaction]
        assert reader.possible_parents([parent, child.transaction]) == {parent}
        assert list(reader.summaries([parent, ""])) == [parent]
        query = TransactionQuery(labels=parse_labels([f"{PARENT_LABEL}={parent}"], "--label"))
        assert [one.transaction for one in reader.find(query)] == [child.transaction]
    with pytest.raises(DefiniteError, match="not a valid name"):
        checked_labels({PARENT_LABEL: parent})


def test_no_do_begins_for_an_abandoned_step(log) -> None:
    parent = parent_in(log)
    log.append(Staged(parent, number=1, at_ms=NOW, answers=[], steps=[], abandoned=["open"]))
    children = child_of(log, parent), child_of(log, parent, is_undo=True)
    assert statuses(log.append(*children)) == ["ALREADY_SENT", "STORED"]


def test_a_child_is_kept_while_its_parent_is_open(log) -> None:
    parent = parent_in(log)
    child = child_of(log, parent)
    log.append(child)
    ended(log, child.transaction)
    ended(log, log.begin("other"))
    log.append(
        Staged(
            parent,
            number=1,
            at_ms=NOW,
            answers=[],
            steps=[],
            wait=FlowWait(event="", item="", since_ms=NOW, until_ms=NOW + 99 * DAY),
        )
    )
    assert keys_after(log, range(3, 8)) == ["do.1", "order"]
    ended(log, parent, NOW + 8 * DAY)
    assert keys_after(log, range(9, 16)) == []


def test_a_parent_is_kept_while_the_receipts_of_a_child_with_a_fast_clock_are_valid(log) -> None:
    parent = parent_in(log)
    child = child_of(log, parent, at_ms=NOW + 9 * DAY)
    log.append(child)
    ended(log, child.transaction)
    ended(log, parent)
    ended(log, log.begin("other"))
    assert keys_after(log, range(3, 8)) == ["do.1", "order"]
    assert keys_after(log, range(9, 16)) == []
