"""Every check of the audit, on a correct history and on a broken one."""

from __future__ import annotations

from pathlib import Path

import pytest

from raytx.admin.audit.auditor import LISTED_MAX, audit, audit_snapshots
from raytx.admin.audit.rules import Check, states_between
from raytx.application.participant import LedgerRow
from raytx.errors import DefiniteError, ErrorCode
from raytx.wire.records import TransactionState
from unit.admin.fake_stores import APP, BEGAN_MS, FakeLog, History, found, id_of


@pytest.fixture
def history() -> History:
    """A correct history with one transaction of every kind."""
    good = History()
    good.begin(1, "committed")
    good.rows(1, hold="COMMITTED", charge="COMMITTED", tell="DONE")
    good.begin(2, "aborted")
    good.rows(2, hold="ROLLED_BACK", charge="REFUSED")
    good.begin(3, "preparing")
    good.rows(3, hold="PREPARED")
    good.begin(4, "committing")
    good.rows(4, hold="COMMITTED", charge="PREPARED")
    good.begin(5, "aborting", parked=True)
    good.rows(5, hold="PREPARED", charge="ROLLED_BACK")
    good.begin(6, "aborted", flow="", version=0)
    good.begin(7, "committed", flow="give")
    good.rows(7, charge="COMMITTED")
    good.ledgers["stock"].totals = {"units_sold": 3}
    good.ledgers["bank"].totals = {"captured_minor": 500}
    return good


def test_a_correct_history_has_no_violation(history: History) -> None:
    report = history.audit()
    assert report.ok
    assert report.violations == 0
    assert report.examples == []
    assert report.first_violation is None
    assert report.worst_violation is None
    assert report.committed == 1
    assert report.aborted == 1
    assert report.open == 3
    assert report.parked == 1
    assert report.by_saga["give"].committed == 1
    assert report.parked_transactions == [id_of(5)]
    assert report.left_out == ["the holds and outcomes of 3 open transactions"]


def test_the_report_as_json_carries_totals_and_counts(history: History) -> None:
    plain = history.audit().to_json()
    assert plain["ok"] is True
    assert plain["units_sold"] == 3
    assert plain["captured_minor"] == 500
    assert plain["totals"] == {"units_sold": 3, "captured_minor": 500}
    assert plain["by_saga"]["buy"] == {"committed": 1, "aborted": 1, "open": 3}
    assert plain["first_violation"] is None
    assert set(plain["by_check"]) == {check.value for check in Check}


def test_an_empty_history_passes() -> None:
    report = History().audit()
    assert report.ok
    assert report.open == 0
    assert report.left_out == []


@pytest.mark.parametrize(
    ("log_state", "states"),
    [
        ("committed", {"hold": "COMMITTED", "charge": "ROLLED_BACK", "tell": "DONE"}),
        ("committed", {"hold": "COMMITTED", "charge": "REFUSED", "tell": "DONE"}),
        ("committed", {"hold": "COMMITTED", "tell": "DONE"}),
        ("committed", {"hold": "COMMITTED", "charge": "COMMITTED"}),
        ("committing", {"hold": "COMMITTED"}),
        ("committing", {"hold": "COMMITTED", "charge": "ROLLED_BACK"}),
        ("aborted", {"hold": "COMMITTED", "charge": "REFUSED"}),
        ("aborted", {"hold": "ROLLED_BACK", "charge": "ROLLED_BACK", "tell": "DONE"}),
        ("aborting", {"hold": "COMMITTED", "charge": "PREPARED"}),
        ("aborted", {"hold": "NONSENSE"}),
    ],
)
def test_atomicity_violations_are_found(
    history: History, log_state: str, states: dict[str, str]
) -> None:
    history.begin(9, log_state)
    history.rows(9, **states)
    report = history.audit()
    assert not report.ok
    assert found(report) == {"atomicity": 1}
    assert report.first_violation is not None
    assert report.first_violation.transaction == id_of(9)


@pytest.mark.parametrize(
    "states",
    [
        {"hold": "COMMITTED", "charge": "PREPARED"},
        {"hold": "ROLLED_BACK"},
        {"hold": "PREPARED", "charge": "COMMITTED"},
    ],
)
def test_a_row_that_acts_on_a_decision_missing_from_the_log_is_found(
    history: History, states: dict[str, str]
) -> None:
    history.begin(9, "preparing")
    history.rows(9, **states)
    assert found(history.audit()) == {"durability": 1}


@pytest.mark.parametrize("service", ["stock", "bank"])
def test_a_step_with_two_rows_is_found(history: History, service: str) -> None:
    history.begin(9, "committed")
    history.rows(9, hold="COMMITTED", charge="COMMITTED", tell="DONE")
    history.row(9, "hold", "COMMITTED", service=service)
    assert found(history.audit())["exactly_once"] == 1


def test_violations_of_the_services_own_checks_are_reported(history: History) -> None:
    history.ledgers["bank"].violations = ["account 7: 3 pence too many"]
    report = history.audit()
    assert found(report) == {"conservation": 1}
    assert report.examples[0].text == "bank: account 7: 3 pence too many"


@pytest.mark.parametrize(
    ("state", "decided_ms"),
    [("committed", 0), ("aborted", 0), ("committing", 0), ("preparing", BEGAN_MS)],
)
def test_a_second_decision_is_found(history: History, state: str, decided_ms: int) -> None:
    history.begin(9, state, flow="give", decided_ms=decided_ms)
    history.rows(
        9,
        **{"committed": {"charge": "COMMITTED"}, "committing": {"charge": "PREPARED"}}.get(
            state, {}
        ),
    )
    assert found(history.audit()) == {"one_decision": 1}


def test_the_logs_own_problems_are_violations(history: History) -> None:
    history.log.problems = ["record 17 is missing", "record 20: checksum"]
    assert found(history.audit()) == {"transaction_log": 2}


# The ids fall before, between and after those in the log.
@pytest.mark.parametrize("number", [0, 8, 99])
def test_a_row_of_an_unknown_transaction_is_found(history: History, number: int) -> None:
    history.begin(50, "aborted")
    history.ledgers["bank"].stored.insert(
        0 if number == 0 else len(history.ledgers["bank"].stored),
        LedgerRow(
            id_of(number),
            "charge",
            "charge",
            "COMMITTED",
            {},
            {},
            code="",
            message="",
            attempts=1,
            prepared_ms=0,
            finished_ms=0,
        ),
    )
    report = history.audit()
    assert found(report) == {"unknown_transaction": 1}
    assert report.examples[0].transaction == id_of(number)


def test_an_unknown_transaction_below_the_watermark_is_assumed_to_be_purged(
    history: History,
) -> None:
    history.log.watermark_ms = BEGAN_MS + 1
    history.ledgers["bank"].stored.insert(
        0,
        LedgerRow(
            id_of(0),
            "charge",
            "charge",
            "COMMITTED",
            {},
            {},
            code="",
            message="",
            attempts=1,
            prepared_ms=0,
            finished_ms=0,
        ),
    )
    report = history.audit()
    assert report.ok
    assert any("1 rows older than the retention period" in text for text in report.left_out)


def test_rows_below_the_watermark_may_be_missing_unless_their_transaction_is_open(
    history: History,
) -> None:
    history.begin(9, "committed")
    history.begin(10, "committing")
    history.log.watermark_ms = BEGAN_MS + 100
    report = history.audit()
    # Both rows of the open transaction are reported missing.
    assert found(report) == {"atomicity": 2}
    assert {one.transaction for one in report.examples} == {id_of(10)}


@pytest.mark.parametrize("state", ["committed", "aborted"])
def test_an_orphan_hold_of_an_ended_transaction_is_found(history: History, state: str) -> None:
    history.begin(9, state, flow="give")
    history.rows(9, charge="PREPARED")
    assert found(history.audit()) == {"orphan_hold": 1}


def test_a_hold_without_a_transaction_is_found_even_below_the_watermark(history: History) -> None:
    history.log.watermark_ms = BEGAN_MS + 100
    history.rows(9, hold="PREPARED")
    assert found(history.audit()) == {"orphan_hold": 1}


def test_keys_are_unique(history: History) -> None:
    history.begin(9, "aborted", key="key-2")
    report = history.audit()
    assert found(report) == {"unique_key": 1}
    assert id_of(2) in report.examples[0].text


@pytest.mark.parametrize(
    ("name", "service", "operation"),
    [
        # The saga has no such step.
        ("wrap", "stock", "wrap"),
        # The step belongs to another service.
        ("hold", "bank", "hold"),
        # The step has a different operation.
        ("hold", "stock", "charge"),
    ],
)
def test_a_row_must_match_its_sagas_definition(
    history: History, name: str, service: str, operation: str
) -> None:
    history.begin(9, "aborted")
    history.row(9, name, "ROLLED_BACK", service=service, operation=operation)
    assert found(history.audit()) == {"definition": 1}


def test_a_key_cancelled_before_its_submit_has_no_rows(history: History) -> None:
    history.begin(9, "aborted", flow="", version=0)
    history.rows(9, hold="ROLLED_BACK")
    assert found(history.audit()) == {"definition": 1}


def test_an_unknown_version_is_reported_and_its_rows_are_still_checked(history: History) -> None:
    history.begin(9, "committed", version=2)
    history.rows(9, hold="COMMITTED")
    report = history.audit()
    assert report.ok
    assert "missing rows of 1 transaction: the app has no flow 'buy' version 2" in report.left_out
    history.begin(10, "committed", version=2)
    history.rows(10, hold="ROLLED_BACK")
    assert found(history.audit()) == {"atomicity": 1}


def test_a_ledger_out_of_order_is_found(history: History) -> None:
    history.ledgers["bank"].stored.reverse()
    assert found(history.audit())["order"] > 0


def test_a_log_out_of_order_is_found(history: History) -> None:
    history.begin(0, "aborted")
    assert found(history.audit()) == {"order": 1}


def test_the_first_and_the_worst_violation_are_reported(history: History) -> None:
    history.begin(9, "aborted", key="key-1")
    history.row(9, "wrap", "ROLLED_BACK", service="mail")
    history.begin(10, "committed")
    report = history.audit()
    assert report.first_violation is not None
    assert report.first_violation.check is Check.DEFINITION
    assert report.worst_violation is not None
    assert report.worst_violation.check is Check.ATOMICITY
    assert report.violations == sum(report.by_check.values())


def test_examples_and_parked_lists_are_capped(history: History) -> None:
    for number in range(100, 400):
        history.begin(number, "committed")
        history.begin(number + 1000, "aborting", parked=True)
    history.log.summaries.sort(key=lambda one: one.transaction)
    report = history.audit()
    assert report.by_check["atomicity"] == 900
    assert len(report.examples) == 10
    assert report.parked == 301
    assert len(report.parked_transactions) == LISTED_MAX


@pytest.mark.parametrize(
    ("before", "after", "states"),
    [
        ("preparing", "committed", {"hold": "PREPARED"}),
        (None, "committed", {}),
        ("preparing", "committing", {"hold": "PREPARED"}),
        ("committing", "committed", {"hold": "COMMITTED", "charge": "PREPARED"}),
        ("aborting", "aborted", {"hold": "PREPARED", "charge": "ROLLED_BACK"}),
    ],
)
def test_a_log_ahead_of_the_ledgers_is_not_a_violation(
    history: History, before: str | None, after: str, states: dict[str, str]
) -> None:
    history.earlier = FakeLog(list(history.log.summaries))
    if before is not None:
        history.earlier.summaries.append(history.summary(9, before))
    history.begin(9, after)
    history.rows(9, **states)
    report = history.audit()
    assert report.ok
    assert "1 transaction that changed while the audit was starting" in report.left_out


@pytest.mark.parametrize(
    ("before", "after", "states", "check"),
    [
        # This combination is never valid.
        ("preparing", "committed", {"hold": "ROLLED_BACK", "charge": "PREPARED"}, "atomicity"),
        # The vote had arrived before the ledger was read.
        ("committing", "committed", {"hold": "COMMITTED"}, "atomicity"),
        (
            "committed",
            "committed",
            {"hold": "PREPARED", "charge": "COMMITTED", "tell": "DONE"},
            "orphan_hold",
        ),
        ("aborting", "aborted", {"hold": "COMMITTED"}, "atomicity"),
        (
            "aborted",
            "committed",
            {"hold": "ROLLED_BACK", "charge": "COMMITTED", "tell": "DONE"},
            "atomicity",
        ),
        # A ledger that is ahead of the log is always a violation.
        (None, "preparing", {"hold": "COMMITTED"}, "durability"),
    ],
)
def test_a_row_that_no_intermediate_state_explains_is_a_violation(
    history: History, before: str | None, after: str, states: dict[str, str], check: str
) -> None:
    history.earlier = FakeLog(list(history.log.summaries))
    if before is not None:
        history.earlier.summaries.append(history.summary(9, before))
    history.begin(9, after)
    history.rows(9, **states)
    assert found(history.audit()) == {check: 1}


def test_the_intermediate_states_between_two_readings_are_listed() -> None:
    assert states_between(None, TransactionState.COMMITTED) == (
        TransactionState.PREPARING,
        TransactionState.COMMITTING,
        TransactionState.COMMITTED,
    )
    assert states_between(TransactionState.COMMITTING, TransactionState.COMMITTED) == (
        TransactionState.COMMITTING,
        TransactionState.COMMITTED,
    )
    assert states_between(TransactionState.ABORTED, TransactionState.ABORTED) == (
        TransactionState.ABORTED,
    )
    # No valid path leads from one decision to the other.
    assert states_between(TransactionState.ABORTING, TransactionState.COMMITTED) == (
        TransactionState.COMMITTED,
    )


def test_progress_is_reported(history: History) -> None:
    told: list[tuple[str, int, int]] = []
    audit_snapshots(APP, history.log, history.ledgers, history.log, lambda *now: told.append(now))
    assert told[0] == ("transactions", 7, 7)
    assert [stage for stage, _, _ in told[1:]] == [
        "conservation: stock",
        "conservation: bank",
        "conservation: mail",
        "transaction log",
    ]


def test_a_directory_without_data_is_refused(tmp_path: Path) -> None:
    with pytest.raises(DefiniteError, match="--data") as caught:
        audit(tmp_path, APP)
    assert caught.value.code == ErrorCode.DATA_DIR
