"""An operator runs wrongly refused orders again, under their keys."""

import json
import shlex
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Literal
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, Field, SecretStr
from typer.testing import CliRunner

from manual import block_with
from polling import WAIT_S, until
from raytx import Abort, App, DefiniteError, Flow, Operator, Settings, TransactionQuery, Tx, connect
from raytx.admin import redrive as redrive_module
from raytx.admin.deployed import open_log
from raytx.admin.timeline.history import timeline
from raytx.cli.main import cli
from raytx.orchestrator.core.flows.signals import Signals
from raytx.orchestrator.core.recovery.redrives import Redrives
from stored_data import pharmacy
from stored_data.clinic import assert_audit_passes, settle
from stored_data.erasing import on_sqlite
from stored_data.pharmacy import Insurer, outcome_of, refuse

REFUSED = TransactionQuery(code="BELOW_MINIMUM")


@pytest.fixture
def client(data):
    pharmacy.reset(minimum=5)
    with connect(data, app=pharmacy.app, in_process=True, settings=Settings(shards=2)) as found:
        yield found


def redrive(client, selection=REFUSED, **options):
    return Operator(client).redrive(selection, who="ann", **options)


def refusal(client, key: str, **options) -> str:
    """The message with which both the dry run and the redrive refuse a key."""
    (dry,), (real,) = (redrive(client, [key], dry_run=dry, **options) for dry in (True, False))
    assert dry == real
    assert dry.done == "refused"
    return real.message


def raytx(data, *arguments: str, answer: str = ""):
    return CliRunner().invoke(cli, [*arguments, "--data", data], input=answer)


def test_the_key_moves_to_a_new_attempt_and_the_id_keeps_its_outcome(client) -> None:
    old = refuse(client, "ann", "bob", "cleo")
    assert [one.done for one in redrive(client, dry_run=True)] == ["dry_run"] * 3
    assert Operator(client).acts() == []
    assert len(client.transactions().answer()) == 3

    new = {one.transaction: one.redriven_as for one in redrive(client, reason="rule fixed")}
    for key, txn in zip(("ann", "bob", "cleo"), old, strict=True):
        outcome = outcome_of(client, key)
        assert outcome.committed is True
        assert outcome.transaction == new[txn]
        assert outcome.redrive_of == txn
        assert client.start("fill", {"patient": key}, key=key).answer(WAIT_S) == new[txn]
        assert client.lookup(transaction=txn).outcome(WAIT_S).code == "BELOW_MINIMUM"
    assert redrive(client) == []
    (repeat,) = redrive(client, old[:1])
    assert repeat.done == "done"
    assert repeat.redriven_as == new[old[0]]
    assert pharmacy.paid() == ["ann", "bob", "cleo"]
    acts = [one.act for one in Operator(client).acts()]
    assert {(act.kind.name, act.who, act.reason) for act in acts} == {
        ("REDRIVE", "ann", "rule fixed")
    }
    settle(client)
    assert_audit_passes(client.deployment.place, pharmacy.app)


def test_racing_operators_start_one_attempt_of_each_key(client) -> None:
    patients = [f"patient-{number:02}" for number in range(20)]
    old = refuse(client, *patients)
    with ThreadPoolExecutor(3) as pool:
        runs = list(pool.map(lambda _: redrive(client, old), range(3)))
    assert len({tuple(one.redriven_as for one in results) for results in runs}) == 1
    assert all(outcome_of(client, patient).committed for patient in patients)
    assert pharmacy.paid() == patients
    assert len(client.transactions().answer()) == 40


@on_sqlite
def test_an_attempt_that_is_refused_again_can_be_redriven_again(client) -> None:
    (first,) = refuse(client, "ann")
    Insurer.minimum = 5
    (second,) = redrive(client)
    assert outcome_of(client, "ann").redrive_of == first
    Insurer.minimum = 0
    # The abort may not have ended yet.
    (third,) = redrive(client, ["ann"])
    assert third.transaction == second.redriven_as
    assert third.done == "done"
    assert outcome_of(client, "ann").committed
    assert redrive(client, [first])[0].redriven_as == third.redriven_as
    settle(client)
    assert refusal(client, "ann") == "it has committed"


@pytest.mark.parametrize("way", ["key", "id", "operator"])
def test_an_order_that_was_cancelled_after_its_abort_stays_aborted(client, way) -> None:
    (old,) = refuse(client, "ann")
    for _ in range(2):
        if way == "operator":
            assert Operator(client).cancel([old], who="bob")[0].done == "done"
        else:
            cancel = client.cancel(key="ann") if way == "key" else client.cancel(transaction=old)
            assert cancel.outcome(WAIT_S).code == "BELOW_MINIMUM"
    assert Operator(client).acts() == []
    assert refusal(client, "ann") == "somebody has cancelled it (--include cancelled)"
    redrive(client, include=["cancelled"])
    assert outcome_of(client, "ann").committed


@on_sqlite
def test_a_cancel_by_a_replaced_id_is_refused_and_one_by_key_reaches_the_new_attempt(
    client,
) -> None:
    old = client.start("approve", {"patient": "ann"}, key="ann").answer(WAIT_S)
    client.cancel(key="ann").outcome(WAIT_S)
    (result,) = redrive(client, ["ann"], include=["cancelled"])
    with pytest.raises(DefiniteError, match=f"E_REDRIVEN.*{result.redriven_as}"):
        client.cancel(transaction=old).outcome(WAIT_S)
    (refused,) = Operator(client).cancel([old], who="bob")
    assert refused.done == "refused"
    assert refused.code == "E_REDRIVEN"
    outcome = client.cancel(key="ann").outcome(WAIT_S)
    assert outcome.transaction == result.redriven_as
    assert outcome.code == "E_CANCELLED"


@on_sqlite
def test_a_caller_who_was_told_needs_the_word_for_every_attempt(client) -> None:
    assert not client.submit("fill", {"patient": "ann"}, key="ann").outcome(WAIT_S).committed
    for _ in range(2):
        settle(client)
        assert "--include submitted" in refusal(client, "ann")
        assert redrive(client, include=["submitted"])[0].done == "done"
        assert outcome_of(client, "ann").code == "BELOW_MINIMUM"


@on_sqlite
@pytest.mark.parametrize("flow", ["polite", "polite_declared"])
def test_an_apology_needs_the_word_notified(client, flow) -> None:
    refuse(client, "ann", flow=flow)
    assert refusal(client, "ann") == "its after-abort steps have run (--include notified)"
    redrive(client, include=["notified"])
    assert outcome_of(client, "ann").committed is True
    assert Insurer.letters == ["ann"]


@on_sqlite
def test_events_are_not_copied(client) -> None:
    client.start("approve", {"patient": "ann"}, key="ann").answer(WAIT_S)
    client.signal("approved", {"patient": "ann"}, key="ann").answer(WAIT_S)
    assert outcome_of(client, "ann").code == "BELOW_MINIMUM"
    settle(client)
    Insurer.minimum = 0
    assert "--include signalled" in refusal(client, "ann")
    (result,) = redrive(client, include=["signalled"])
    until(
        lambda: getattr(client.lookup(key="ann").waiting().answer(WAIT_S), "event", ""), "approved"
    )
    signal = client.signal("approved", {"patient": "ann"}, key="ann")
    assert (signal.answer(WAIT_S), outcome_of(client, "ann").committed) == (
        result.redriven_as,
        True,
    )


def test_an_event_that_came_after_the_abort_needs_the_word_signalled(client) -> None:
    """The event may be the customer's withdrawal, or a payment that the new attempt would await."""
    (old,) = refuse(client, "ann")
    with pytest.raises(DefiniteError, match="E_TOO_LATE"):
        client.signal("approved", {"patient": "ann"}, key="ann").answer(WAIT_S)
    assert Operator(client).acts() == []
    assert "--include signalled" in refusal(client, "ann")
    (result,) = redrive(client, include=["signalled"])
    with pytest.raises(DefiniteError, match=f"E_TOO_LATE.*redriven as {result.redriven_as}"):
        client.signal("approved", {"patient": "ann"}, transaction=old).answer(WAIT_S)


@on_sqlite
def test_an_event_that_races_the_redrive_reaches_the_new_attempt(client, monkeypatch) -> None:
    old = client.start("approve", {"patient": "ann"}, key="ann").answer(WAIT_S)
    client.cancel(key="ann").outcome(WAIT_S)
    settle(client)
    Insurer.minimum = 0
    with open_log(client.deployment.place) as log:
        stale = [log.stored(old)]
    (result,) = redrive(client, ["ann"], include=["cancelled"])
    signal = Signals.signal

    def with_stale_lookup(signals, caller, request, stored, **more) -> None:
        signal(signals, caller, request, stale.pop() if stale else stored, **more)

    monkeypatch.setattr(Signals, "signal", with_stale_lookup)
    assert (
        client.signal("approved", {"patient": "ann"}, key="ann").answer(WAIT_S)
        == result.redriven_as
    )
    assert stale == []
    assert outcome_of(client, "ann").committed is True


@on_sqlite
def test_a_redrive_never_runs_before_the_original_start_time(client) -> None:
    at = datetime.now(UTC).replace(microsecond=0) + timedelta(days=3)
    client.start("declared", {"patient": "ann"}, key="ann", at=at).answer(WAIT_S)
    client.cancel(key="ann").outcome(WAIT_S)
    redrive(client, ["ann"], include=["cancelled"])
    (attempt,) = client.transactions(TransactionQuery(sleeping=True)).answer()
    assert attempt.wait.until_ms == at.timestamp() * 1000


@on_sqlite
def test_a_pause_refuses_the_redrive_and_its_dry_run(client) -> None:
    refuse(client, "ann")
    Operator(client).pause(flow="fill", who="bob", reason="still broken")
    assert refusal(client, "ann") == "flow 'fill' is paused by bob: still broken"


class Renamed(BaseModel):
    patient: str
    boxes: int = 1


async def fill_boxes(tx: Tx, refill: Renamed) -> int:
    return await tx.step("stock.take", refill.boxes)


@on_sqlite
def test_a_version_that_lacks_a_stored_field_is_refused_and_a_pin_is_followed(data) -> None:
    pharmacy.reset(minimum=5)
    with connect(data, app=pharmacy.app, in_process=True) as client:
        refuse(client, "ann")
    second = Flow(name="fill", version=2, input=Renamed, run=fill_boxes, services=pharmacy.services)
    with connect(
        data, app=App(pharmacy.services, [*pharmacy.FLOWS, second]), in_process=True
    ) as client:
        assert "the field 'packs', which version 2 lacks" in refusal(client, "ann")
        Operator(client).pin("fill", 1, who="ann", reason="for the redrive")
        redrive(client)
        assert outcome_of(client, "ann").committed is True
        assert pharmacy.paid() == ["ann"]


def test_forgetting_one_attempt_erases_all_and_prevents_a_redrive(client) -> None:
    old, _ = refuse(client, "ann", "bob")
    (result,) = redrive(client, [old], reason="ann has called")
    outcome_of(client, "ann")
    settle(client)
    erased = Operator(client).forget([old, "bob"], who="dpo", compact=False)
    assert {one.done for one in erased} == {"done"}
    assert result.redriven_as in {one.transaction for one in erased}
    assert "ann has called" not in str(
        timeline(client.deployment.place.path, pharmacy.app, result.redriven_as)
    )
    assert refusal(client, "bob", include=["cancelled"]) == "its input has been erased"


@on_sqlite
def test_a_key_that_was_never_submitted_has_nothing_to_run(client) -> None:
    client.cancel(key="ann").outcome(WAIT_S)
    assert "before anything was submitted" in refusal(client, "ann", include=["cancelled"])
    with pytest.raises(DefiniteError, match=r"E_KEY_ABORTED.*with a new key"):
        client.start("fill", {"patient": "ann"}, key="ann").answer(WAIT_S)


@on_sqlite
@pytest.mark.parametrize("by_operator", [False, True])
def test_a_series_continues_with_its_redriven_child(client, data, by_operator) -> None:
    Insurer.minimum = 3
    first = client.start("renew", {"patient": "ann", "packs": 3}, key="left-3").answer(WAIT_S)
    until(lambda: client.transactions(TransactionQuery(state="aborted")).answer())
    settle(client)
    assert "raytx redrive --flow renew --code E_TOO_LITTLE" in json.dumps(status(data))
    Insurer.minimum = 0
    (result,) = redrive(client, ["left-2"])
    assert "E_TOO_LITTLE in the last" not in json.dumps(status(data))
    until(lambda: client.transactions(TransactionQuery(key="left-1")).answer())
    (child,) = timeline(client.deployment.place.path, pharmacy.app, first).children
    assert child.transaction == result.redriven_as
    if by_operator:
        Operator(client).cancel([result.transaction], who="bob", series=True)
    else:
        client.cancel(transaction=result.transaction, series=True).outcome(WAIT_S)
    assert outcome_of(client, "left-1").code == "E_CANCELLED"


def status(data: str) -> dict:
    return json.loads(raytx(data, "status", "--json").stdout)


@on_sqlite
def test_a_parent_that_found_its_childs_key_aborted_continues_after_the_redrive(client) -> None:
    refuse(client, "ann")
    parent = client.submit("refer", {"patient": "ann"}).outcome(WAIT_S).transaction
    until(lambda: client.transactions(TransactionQuery(code="E_KEY_ABORTED")).answer())
    redrive(client)
    Operator(client).retry([parent], who="ann")
    until(lambda: client.transactions(TransactionQuery(state="open")).answer(), [])
    assert pharmacy.paid() == ["ann"]
    assert_audit_passes(client.deployment.place, pharmacy.app)


@on_sqlite
def test_a_copy_keeps_the_key_with_the_newest_attempt(data, postgres_url, tmp_path) -> None:
    pharmacy.reset(minimum=5)
    with connect(data, app=pharmacy.app, in_process=True) as client:
        old, _ = refuse(client, "ann", "bob")
        client.cancel(key="bob").outcome(WAIT_S)
        (result,) = redrive(client, [old])
        outcome_of(client, "ann")
    for source, target in ((data, postgres_url), (postgres_url, str(tmp_path / "back"))):
        arguments = ["copy", source, target, "--app", "stored_data.pharmacy:app"]
        copied = CliRunner().invoke(cli, arguments)
        assert copied.exit_code == 0, copied.output
        with connect(target, app=pharmacy.app, in_process=True) as client:
            assert outcome_of(client, "ann").transaction == result.redriven_as
            assert refusal(client, "bob") == "somebody has cancelled it (--include cancelled)"
            assert_audit_passes(client.deployment.place, pharmacy.app)


@on_sqlite
def test_a_redrive_that_a_restore_has_lost_charges_nobody_twice(client, data, tmp_path) -> None:
    refuse(client, "ann", "bob")
    assert raytx(data, "backup", str(tmp_path / "backup")).exit_code == 0
    redrive(client, ["ann"])
    assert outcome_of(client, "ann").committed
    client.close()
    with connect(tmp_path / "backup", app=pharmacy.app, in_process=True) as restored:
        (result,) = redrive(restored, ["ann"])
        until(lambda: restored.transactions(TransactionQuery(code="E_FAILOVER")).answer())
        Operator(restored).retry([result.redriven_as], who="ann", served=["claim"])
        assert outcome_of(restored, "ann").committed is True
        assert pharmacy.paid() == ["ann"]
        settle(restored)
        assert Operator(restored).close_loss(who="ann")
        assert "--include restored" in refusal(restored, "bob")


@on_sqlite
def test_an_interrupted_redrive_can_be_repeated(client, monkeypatch) -> None:
    monkeypatch.setattr(redrive_module, "CHUNK", 2)
    refuse(client, *"abcde")
    seen = []

    def interrupt(_stage: str, done: int, total: int) -> None:
        seen.append((done, total))
        if done == 4:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        redrive(client, progress=interrupt)
    assert seen == [(0, 5), (2, 5), (4, 5)]
    assert len(redrive(client, TransactionQuery(flow="fill", limit=1))) == 1
    assert all(outcome_of(client, key).committed for key in "abcde")


@on_sqlite
def test_the_command_asks_first_and_sums_up_a_large_redrive(client, data) -> None:
    refuse(client, *(f"patient-{number}" for number in range(22)))
    client.cancel(key="patient-0").outcome(WAIT_S)
    command = "redrive", "--flow", "fill", "--code", "BELOW_MINIMUM"
    declined = raytx(data, *command, answer="n\n")
    assert "redrive 21 transactions?" in declined.stderr
    assert "may see the same key commit later" in " ".join(declined.stderr.split())
    assert declined.exit_code == 2
    assert Operator(client).acts() == []
    dry = raytx(data, *command, "--dry-run", "--json")
    assert dry.exit_code == 1
    assert json.loads(dry.stdout)["counts"] == {"dry_run": 21, "refused": 1}
    done = raytx(data, *command, answer="y\n")
    assert done.exit_code == 1
    assert done.stdout.count("fill") == 2
    assert len(Operator(client).acts()) == 21
    last = raytx(data, *command, "--include", "cancelled", "--yes")
    assert last.exit_code == 0
    assert outcome_of(client, "patient-0").transaction in last.stdout


@on_sqlite
@pytest.mark.parametrize(
    ("selection", "options", "field"),
    [
        (TransactionQuery(), {}, "selection"),
        (TransactionQuery(flow="fill", code=""), {}, "code"),
        ("ann", {}, "selection"),
        (REFUSED, {"include": "cancelled"}, "include"),
        (REFUSED, {"include": ["all"]}, "include"),
        (REFUSED, {"reason": "\0"}, "reason"),
    ],
)
def test_bad_input_changes_nothing(client, selection, options, field) -> None:
    refuse(client, "ann")
    with pytest.raises(DefiniteError, match=f"E_INVALID_INPUT.*{field}"):
        redrive(client, selection, **options)
    assert Operator(client).acts() == []


class Pill(BaseModel):
    kind: Literal["pill"] = "pill"
    milligrams: Decimal


class Drops(BaseModel):
    kind: Literal["drops"] = "drops"
    eyes: frozenset[str]


class Prescription(BaseModel):
    patient: str = Field(alias="patientName")
    items: list[Pill | Drops]
    by_day: dict[int, timedelta]
    issued: datetime
    pin: SecretStr
    note: str | None = None
    reference: UUID = Field(default_factory=uuid4)


@on_sqlite
def test_every_attempt_gets_the_same_input_labels_and_business_key(data) -> None:
    seen = []

    async def dispense(tx: Tx, prescription: Prescription) -> None:
        seen.append(prescription)
        if Insurer.minimum:
            raise Abort("E_TOO_LITTLE")

    flow = Flow(
        name="dispense",
        input=Prescription,
        run=dispense,
        services=[],
        labels=lambda one: {"patient": one.patient},
        business_key=lambda one: str(one.reference),
    )
    given = Prescription(
        patientName="ann",
        items=[Pill(milligrams=Decimal("0.50")), Drops(eyes={"left", "right"})],
        by_day={3: timedelta(hours=8)},
        issued=datetime(2020, 1, 2, tzinfo=UTC),
        pin="1234",
    )
    pharmacy.reset(minimum=1)
    with connect(data, app=App(pharmacy.services, [flow]), in_process=True) as client:
        client.start(flow, given, key="ann").answer(WAIT_S)
        for minimum in (1, 1, 0):
            assert outcome_of(client, "ann").code == "E_TOO_LITTLE"
            settle(client)
            # An attempt that fails again is reported again, and its predecessor is not.
            assert "1 started or scheduled transaction of dispense" in json.dumps(status(data))
            Insurer.minimum = minimum
            assert redrive(client, [str(given.reference)])[0].done == "done"
        assert outcome_of(client, "ann").committed
        assert len(client.transactions(TransactionQuery(labels={"patient": "ann"})).answer()) == 4
    assert seen == [given] * 4


@on_sqlite
def test_a_bug_that_is_still_there_parks_the_attempt_until_a_deploy_fixes_it(data) -> None:
    async def broken(tx: Tx, refill: pharmacy.Refill) -> int:
        return refill.packs // 0

    pharmacy.reset(minimum=0)
    faulty = App(pharmacy.services, [pharmacy.flow("fill", broken)])
    with connect(data, app=faulty, in_process=True) as client:
        assert client.submit("fill", {"patient": "ann"}, key="ann").outcome(WAIT_S).code
        redrive(client, ["ann"], include=["submitted"])
        until(lambda: client.transactions(TransactionQuery(parked=True)).answer())
        assert refusal(client, "ann", include=["submitted"]) == "it is still running"
    with connect(data, app=pharmacy.app, in_process=True) as client:
        assert outcome_of(client, "ann").committed is True
        assert pharmacy.paid() == ["ann"]


def test_the_manuals_commands_work_as_written(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    block = block_with("raytx redrive")
    pharmacy.reset(minimum=5)
    app = App(pharmacy.services, [pharmacy.flow("place", pharmacy.fill)])
    with connect("orders", app=app, in_process=True) as client:
        refuse(client, "ann", flow="place")
        for line, acts in zip(block.splitlines(), (0, 1), strict=True):
            ran = CliRunner().invoke(cli, shlex.split(line)[2:], input="y\n")
            assert (ran.exit_code, len(Operator(client).acts())) == (0, acts), ran.output
        assert outcome_of(client, "ann").committed


@on_sqlite
def test_a_redrive_gives_up_after_one_unanswered_chunk(client, monkeypatch) -> None:
    monkeypatch.setattr(redrive_module, "CHUNK", 2)
    refuse(client, *"abcde")
    with monkeypatch.context() as patch:
        patch.setattr(Redrives, "on_loaded", lambda *_: None)
        results = Operator(client, timeout_s=0.05).redrive(REFUSED, who="ann")
    assert [one.done for one in results] == ["unknown"] * 2 + ["refused"] * 3
    assert "it was not sent" in results[-1].message
    assert [one.done for one in redrive(client)] == ["done"] * 5
