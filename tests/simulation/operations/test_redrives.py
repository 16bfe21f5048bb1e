"""Scenarios with redrives, and broken histories for the check on a key's attempts."""

from datetime import UTC, datetime, timedelta

import pytest
from msgspec.structs import replace

from raytx import Abort, App, DefiniteError, Schedule, Tx
from raytx.testing import Options, given
from raytx.wire.messages import Redrive, SubflowCall
from raytx.wire.records import Begun, Decided, Decision, StoredTransaction, TransactionState
from seeded.patching import Edit
from simulation import generated, purchases
from simulation.engine.checks.findings import wrong_attempts
from simulation.generated import DAY_MS
from simulation.planted import BEGUN_WRITES
from simulation.seed_search import find_bug, fixed_draws
from stored_data import pharmacy

ANN = {"patient": "ann"}


@pytest.fixture
def refused():
    pharmacy.reset(minimum=0)
    return given(pharmacy.app).submitted("fill", ANN, key="ann").refused_at("claim", "WRONG")


def test_the_outcome_of_a_key_is_that_of_its_new_attempt(refused) -> None:
    ended = refused.redriven(after=timedelta(days=2)).expect("COMMITTED", claim="COMMITTED")
    assert ended.value() == 1
    assert ended.started == []
    assert pharmacy.paid() == ["ann"]


@pytest.mark.parametrize("when", ["before the write", "between write and sync", "after the sync"])
@pytest.mark.parametrize("nth", range(3, 7))
def test_a_power_loss_around_the_redrive_leaves_one_commit(refused, when, nth) -> None:
    refused.redriven().crash("log", when, nth=nth, power=True).expect("COMMITTED")
    assert pharmacy.paid() == ["ann"]


def test_a_refused_redrive_fails_the_scenario_with_the_reason(refused) -> None:
    withdrawn = refused.cancelled("ann", after=timedelta(hours=1))
    with pytest.raises(
        AssertionError, match=r"(?s)never happened: a redrive of ann.*--include can"
    ):
        withdrawn.redriven(after=timedelta(days=1)).run()
    withdrawn.redriven(after=timedelta(days=1), include=["cancelled"]).expect("COMMITTED")
    with pytest.raises(DefiniteError, match="include"):
        refused.redriven(include=["all"])


def test_an_event_after_the_redrive_goes_to_the_new_attempt() -> None:
    pharmacy.reset(minimum=0)
    first = given(pharmacy.app).submitted("approve", ANN).signalled("approved", ANN)
    redriven = first.refused_at("claim").redriven(include=["signalled"])
    redriven.expect("ABORTED", "E_WAIT_TIMEOUT")
    redriven.signalled("approved", ANN).expect("COMMITTED")


def attempt(txn: str, state: str, replaces: str = "", *include: str) -> StoredTransaction:
    begun = Begun(
        txn,
        "order",
        fingerprint=b"",
        flow="fill",
        version=1,
        input=b"",
        began_ms=0,
        deadline_ms=0,
        duration_ms=0,
    )
    if replaces:
        begun = replace(
            begun,
            origin=Redrive(
                replaces, identity="", who="", reason="", include=include, was_submitted=False
            ),
        )
    decision = Decision.COMMIT if state == "COMMITTED" else Decision.ABORT
    return StoredTransaction(begun, TransactionState[state], Decided(txn, decision, 0))


def findings(*attempts: StoredTransaction, purged: str = "", withdrawn: str = "") -> list[str]:
    history = {stored.begun.transaction: stored for stored in attempts}
    return list(wrong_attempts(history, history.keys() - set(purged), set(withdrawn)))


def test_the_check_accepts_a_chain_of_aborts_and_a_key_that_has_expired() -> None:
    chain = attempt("a", "ABORTED"), attempt("b", "ABORTED", "a"), attempt("c", "COMMITTED", "b")
    assert findings(*chain) == findings(*chain, attempt("d", "COMMITTED"), purged="abc") == []
    assert findings(chain[0], attempt("b", "COMMITTED", "a", "cancelled"), withdrawn="a") == []


def test_the_check_finds_each_kind_of_broken_history() -> None:
    aborted = attempt("a", "ABORTED")
    committed = attempt("a", "COMMITTED")
    second = attempt("b", "COMMITTED", "a")
    rival = attempt("c", "COMMITTED", "a")
    assert findings(committed, attempt("b", "COMMITTED")) == ["2 attempts of order have committed"]
    assert "2 attempts of a have committed" in findings(aborted, second, rival, purged="ab")
    assert "2 attempts of a have committed" in findings(committed, second, purged="a")
    assert findings(attempt("a", "ABORTING"), second) == ["b replaces a, which is ABORTING"]
    assert "several attempts" in findings(aborted, second, attempt("c", "ABORTED", "a"))[0]
    assert "a cancel was confirmed" in findings(aborted, second, withdrawn="a")[0]
    call = SubflowCall("parent", "open", is_undo=False, number=1)
    child = replace(aborted, begun=replace(aborted.begun, called_by=call))
    assert findings(child, second) == ["b replaces a, which only its parent may run"]


BUGS = {
    "a cancel was confirmed": Edit(
        "raytx.orchestrator.transaction_log.append:AppendGroup._late_cancel",
        "self._store_act(record)",
        "pass",
    ),
    "a key moves twice": Edit(
        "raytx.orchestrator.transaction_log.append:AppendGroup._redrive",
        "acts = self._acts_on(origin.transaction)",
        "bound = txn; acts = []; self._stored.setdefault(txn, SEEN.get(txn)); "
        "SEEN[txn] = self._stored[txn]",
    ),
}


@pytest.mark.parametrize("bug", BUGS)
def test_generated_schedules_find_a_planted_bug(bug: str, monkeypatch) -> None:
    monkeypatch.setattr("raytx.orchestrator.transaction_log.append.SEEN", {}, raising=False)
    options = Options(transactions=4, decline=0.3, redrive=1.0, delay_ms=30, ticks=False)
    # A key that moves twice may also revive a cancelled attempt, which another check reports.
    sign = "a cancel was confirmed" if "cancel" in bug else "attempts"
    find_bug(BUGS[bug].applied(), lambda seed: generated.simulator().run(seed, options), sign)


def test_a_redriven_tick_runs_although_a_later_one_is_open_and_no_tick_is_lost() -> None:
    async def nightly(tx: Tx, refill: pharmacy.Refill) -> None:
        if tx.now.day == 1:
            raise Abort("WRONG")
        await tx.sleep(timedelta(hours=5))

    flow = pharmacy.flow("nightly", nightly)
    schedule = Schedule("nightly", flow, cron="0 1 * * *", input=lambda _: ANN, overlap="skip")
    app = App(pharmacy.services, [flow], schedules=[schedule])
    start = datetime(2030, 3, 1, tzinfo=UTC)
    keys = [
        schedule.key_of(int(start.replace(day=day, hour=1).timestamp() * 1000)) for day in (1, 2, 3)
    ]
    scenario = given(app, now=start).lasting(timedelta(days=3))
    ended = scenario.redriven(keys[0], after=timedelta(hours=25)).run()
    assert ended.started == keys
    assert [ended.outcome(key) for key in keys] == ["COMMITTED"] * 3


@pytest.mark.parametrize("begun", BEGUN_WRITES)
def test_generated_schedules_find_a_lost_redrive_that_is_not_doubted(begun) -> None:
    gives_up = 16
    orders = {"transactions": 2, "mix": 1.0, "first_example": gives_up, "decline": 0.5}
    options = Options(**orders, redrive=1.0, restore_after_ms=2 * DAY_MS)
    where = "raytx.orchestrator.transaction_log.append:AppendGroup._redrive"
    bug = Edit(where, "self._loss.is_in_doubt(old.begun)", "False").applied()
    # All orders are payouts, whose first stage is a charge. The backup precedes their redrives.
    draws = fixed_draws(
        lowest=["backup", "racer", "included"],
        highest=["saga", "backup after", "redriven after", "disaster"],
    )
    payouts = purchases.simulator_without_database()
    with BEGUN_WRITES[begun](), draws:
        run = find_bug(bug, lambda seed: payouts.run(seed, options))
    assert "after a restore" in run.violation.text
