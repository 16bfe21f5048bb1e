"""A deployment that starts from a backup repeats nothing at a provider by itself."""

from __future__ import annotations

import json
import logging
import shutil
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest

from integration import billing_app
from integration.billing import Billing, billing, charges, keys  # noqa: F401 - a fixture
from integration.billing_app import DAY, Bill, scheduled
from needs import on_postgres
from polling import WAIT_S, until
from postgres_storage.dumps import dump
from raytx import App, Client, DefiniteError, Flow, IndefiniteError, Tx, connect
from raytx.deploy.record import unreachable
from raytx.orchestrator.transaction_log.lost_work import mark_as_restored
from raytx.storage.engines import place_at
from samples import sample

# ruff: noqa: F811 - the tests take the fixture

ANN = Bill(what="ann")
# A restore on PostgreSQL uses `raytx copy`, which cannot import an app that a test has defined.
ON_SQLITE = pytest.mark.parametrize("billing", ["sqlite"], indirect=True)


def parked(client: Client) -> list[str]:
    return keys(client, parked=True, code="E_FAILOVER")


def app_with(run, *services) -> App:
    flow = Flow(name="run", input=Bill, run=run, services=services)
    return App(services=[billing_app.cards], flows=[flow, billing_app.fee])


@ON_SQLITE
@pytest.mark.parametrize("flag", ["--check", "--ready"])
def test_status_fails_on_request_while_an_actor_is_silent(billing, monkeypatch, flag) -> None:
    with billing.start(scheduled) as client:
        until(lambda: billing.run("status", flag).exit_code == 0)
        *others, last = client.deployment.statuses()
        statuses = [*others, unreachable(last["name"], "no answer")]
        monkeypatch.setattr("raytx.cli.status.actor_statuses", lambda *_: statuses)
        assert [billing.run("status", *flags).exit_code for flags in ([], [flag])] == [0, 1]


def test_ticks_from_before_the_restore_wait_for_an_operator(billing: Billing) -> None:
    billing.start(scheduled).close()
    backup = billing.back_up()
    billing.days_ahead = 2
    with billing.start(scheduled) as client:
        until(lambda: len(keys(client, state="committed")), 4)
        ticks = keys(client, flow="fee")
    billing.restore(backup)
    with billing.start(scheduled) as client:
        until(lambda: parked(client), ticks)
        until(lambda: len(keys(client, flow="nothing", state="committed")), 2)
        assert not billing.ask("status")["healthy"]
        assert [billing.run("status", flag).exit_code for flag in ("--check", "--ready")] == [1, 0]
    with billing.start(scheduled) as client:
        found = billing.ask("reconcile")
        (loss,) = found["losses"]
        taken = json.loads((backup / "backup.json").read_text())
        assert loss["kept_ms"] == taken["taken_ms"] < found["parked"][0]["due_ms"] < loss["at_ms"]
        assert [(one["key"], one["services"]) for one in found["parked"]] == [
            (key, ["cards"]) for key in ticks
        ]
        assert {f"{one['provider_key']}charge-prepare" for one in found["parked"]} == {
            *billing_app.charged
        }
        # The provider may have forgotten the keys of the first tick, which is over a day old.
        assert [one["if_served"]["command"].split()[1] for one in found["parked"]] == [
            "resolve",
            "retry",
        ]
        text = billing.run("reconcile").stdout
        assert text.index("lost window") < text.index(ticks[1]) < text.index("next: ")
        assert "--payments" in text.splitlines()[-1]
        assert len(charges()) == 2

        billing.ask("resolve", ticks[0], "--reason", "served")
        assert "only charge" in billing.run("retry", ticks[1], "--served", "pay", "--json").stdout
        billing.ask(*found["parked"][1]["if_served"]["command"].split()[1:])
        assert billing.ask("acts")["acts"][0]["served"] == ["charge"]
        assert client.lookup(key=ticks[1]).outcome(WAIT_S).committed
        assert billing.ask("reconcile", "--close", "--yes")["closed"]
        until(lambda: billing.ask("status")["healthy"], True)
        billing.days_ahead = 3
        until(lambda: len(keys(client, flow="fee", state="committed")), 2)
        assert len(charges()) == 3
        assert parked(client) == []
    assert billing.run("audit").exit_code == 0


def test_a_series_repeats_no_period_of_the_lost_window(billing: Billing) -> None:
    with billing.start() as client:
        client.submit("renew", ANN, key="renew/ann/1").waiting().answer(WAIT_S)
        backup = billing.back_up()
        for period in (1, 2):
            billing.days_ahead += 1.01
            until(
                lambda period=period: f"renew/ann/{period + 1}" in keys(client, sleeping=True), True
            )
        until(charges, ["ann/1", "ann/2"])
    billing.restore(backup)
    with billing.start() as client:
        for period in (2, 3, 4):
            until(lambda: keys(client, sleeping=True), [f"renew/ann/{period}"])
            billing.days_ahead += 1.01
        # The lost run may have had other delays, so no date ends the doubt.
        until(lambda: parked(client), [f"collect/ann/{period}" for period in (1, 2, 3, 4)])
        until(lambda: keys(client, sleeping=True), ["renew/ann/5"])
        assert (
            "4 parked items, 1 unchecked"
            in billing.run("reconcile", "--close", "--yes", "--json").output
        )
        for period in (1, 2):
            billing.ask("resolve", f"collect/ann/{period}", "--reason", "served")
        billing.ask("retry", "collect/ann/3", "collect/ann/4", "renew/ann/5", "--not-served")
        until(lambda: parked(client), [])
        assert "--close" in str(billing.ask("status")["advice"])
        assert [billing.ask("reconcile", "--close", "--yes")["closed"] for _ in range(2)] == [
            True,
            False,
        ]
    billing.days_ahead += 1.01
    with billing.start():
        until(charges, [f"ann/{period}" for period in (1, 2, 3, 4, 5)])
        assert "--close" not in str(billing.ask("status")["advice"])
        assert billing.ask("acts")["acts"][0]["act"] == "close_loss"


def test_a_delayed_start_is_parked_unless_an_operator_has_checked_it(billing: Billing) -> None:
    with billing.start() as client:
        for days in (1, 4, 5):
            client.submit("later", Bill(what=str(days), period=days))
        until(lambda: keys(client, sleeping=True), ["fee/1", "fee/4", "fee/5"])
    billing.restore(billing.back_up())
    billing.days_ahead = 2
    with billing.start() as client:
        until(lambda: parked(client), ["fee/1"])
        billing.ask("retry", "fee/5")
        refusal = billing.run("resolve", "fee/4", "--reason", "served", "--json").stdout
        assert "once it has woken" in refusal
        found = billing.ask("reconcile")
        assert [one["key"] for one in found["sleeping"]] == ["fee/4"]
        billing.days_ahead = 6
        until(lambda: (charges(), parked(client)), (["5/5"], ["fee/1", "fee/4"]))
        billing.ask("retry", "fee/1", "--not-served")
        until(charges, ["1/1", "5/5"])
    assert any(key.startswith(found["parked"][0]["provider_key"]) for key in billing_app.charged)


@ON_SQLITE
def test_a_served_sleeper_is_not_retried_if_its_keys_expire_before_it_wakes(billing) -> None:
    async def run(tx: Tx, bill: Bill) -> None:
        await tx.sleep(DAY)
        tx.start("fee", bill, key="fee", at=tx.now + DAY)

    app = app_with(run)
    with billing.start(app) as client:
        client.submit("run", ANN).waiting().answer(WAIT_S)
    billing.restore(billing.back_up())
    billing.days_ahead = 2.1
    with billing.start(app) as client:
        until(lambda: keys(client, sleeping=True), ["fee"])
        (fee,) = billing.ask("reconcile")["sleeping"]
    assert fee["if_served"]["command"].startswith("raytx resolve")


@ON_SQLITE
def test_a_child_that_was_served_before_its_estimated_time_is_not_retried(billing) -> None:
    async def run(tx: Tx, bill: Bill) -> None:
        began = tx.now
        await tx.sleep(DAY)
        billing_day = next(at for at in (began + 2 * DAY, began + 9 * DAY) if at > tx.now)
        tx.start("fee", bill, key="fee", at=billing_day)

    app = app_with(run)
    with billing.start(app) as client:
        client.submit("run", ANN).waiting().answer(WAIT_S)
    billing.restore(billing.back_up())
    billing.days_ahead = 3
    with billing.start(app) as client:
        until(lambda: keys(client, sleeping=True), ["fee"])
        (fee,) = billing.ask("reconcile")["sleeping"]
    assert fee["if_served"]["command"].startswith("raytx resolve")


@ON_SQLITE
def test_served_work_is_resolved_even_if_its_app_cannot_be_imported(billing: Billing) -> None:
    async def run(tx: Tx, bill: Bill) -> None:
        await tx.step(billing_app.cards.prepare_charge, bill)
        await tx.sleep(DAY)

    app = app_with(run, billing_app.cards)
    with billing.start(app) as client:
        client.submit("run", ANN, key="run").waiting().answer(WAIT_S)
    billing.restore(billing.back_up())
    billing.days_ahead = 3
    with billing.start(app) as client:
        until(lambda: parked(client), ["run"])
        (work,) = billing.ask("reconcile")["parked"]
    assert work["if_served"]["command"].startswith("raytx resolve")


@ON_SQLITE
def test_a_second_restore_keeps_the_doubts_of_the_first(billing: Billing) -> None:
    async def run(tx: Tx, bill: Bill) -> None:
        await tx.sleep(DAY)
        await tx.sleep(DAY)
        tx.start("fee", bill, key="fee")

    app = app_with(run)
    with billing.start(app) as client:
        client.submit("run", ANN, key="run").waiting().answer(WAIT_S)
    billing.restore(billing.back_up())
    billing.days_ahead = 3
    with billing.start(app) as client:
        client.lookup(key="run").waiting().answer(WAIT_S)
    billing.restore(billing.back_up())
    with billing.start(app) as client:
        billing.ask("retry", "run")
        billing.days_ahead = 4.1
        until(lambda: bool(parked(client) or charges()), True)
        assert parked(client) == ["fee"]
        assert charges() == []


def test_steps_after_an_earlier_commit_wait_for_an_operator(billing: Billing) -> None:
    billing_app.broken.add("mail")
    with billing.start() as client:
        for name in ("sent", "unsent"):
            assert client.submit("announce", Bill(what=name), key=name).outcome(WAIT_S).committed
        backup = billing.back_up()
        billing_app.broken.clear()
    billing.restore(backup)
    billing_app.mailed.clear()
    for _ in range(2):
        with billing.start() as client:
            until(lambda: parked(client), ["sent", "unsent"])
    with billing.start() as client:
        step = billing.ask("reconcile")["parked"][0]["step"]
        billing.ask("resolve", "sent", step, "--reason", "the mail server has it")
        billing.ask("retry", "unsent", "--not-served")
        until(lambda: keys(client, state="committed"), ["sent", "unsent"])
    assert billing_app.mailed == ["unsent"]


def test_a_restored_dump_parks_overdue_ticks(postgres, tmp_path, monkeypatch) -> None:
    billing = Billing(tmp_path, postgres.url, monkeypatch)
    billing.days_ahead = -1
    billing.start(scheduled).close()
    dump(SimpleNamespace(place=place_at(billing.data)))()
    billing.days_ahead = 0
    with billing.start(scheduled) as client:
        until(lambda: len(parked(client)), 1)
    assert charges() == []


def test_a_copy_by_another_tool_can_be_declared_a_backup(billing: Billing) -> None:
    billing.start(scheduled).close()
    billing.days_ahead = 1
    mark_as_restored(place_at(billing.data))
    with billing.start(scheduled) as client:
        until(lambda: len(parked(client)), 1)
    assert charges() == []


def test_a_second_restore_counts_although_the_log_has_no_new_record(billing: Billing) -> None:
    billing.start().close()
    for _ in range(2):
        mark_as_restored(place_at(billing.data))
        billing.start().close()
    assert len(place_at(billing.data).losses()) == 2


@pytest.mark.parametrize(("has_run_since", "losses"), [(False, 1), (True, 0)])
def test_a_backup_of_an_earlier_release_counts_until_it_has_run(
    tmp_path: Path, monkeypatch, has_run_since: bool, losses: int
) -> None:
    billing = Billing(tmp_path, "", monkeypatch)
    billing.start().close()
    note = json.loads((billing.back_up() / "backup.json").read_text())
    del note["last_record"]
    billing.days_ahead = 1
    if has_run_since:
        with billing.start() as client:
            client.submit("nothing", ANN).outcome(WAIT_S)
    place_at(billing.data).write_note("backup.json", note)
    billing.start().close()
    assert len(place_at(billing.data).losses()) == losses


@pytest.mark.parametrize(
    "billing", [*sample([], long=["sqlite"]), on_postgres("postgres")], indirect=True
)
def test_a_paused_start_answers_questions_and_continues_nothing(
    billing: Billing, monkeypatch
) -> None:
    # The failed call is over a day old when it is repeated.
    monkeypatch.setattr(billing_app.Mail, "keys_kept_ms", timedelta(days=2))
    billing_app.broken.add("mail")
    with billing.start(scheduled) as client:
        client.submit("fee", ANN, key="paid").outcome(WAIT_S)
        client.submit("announce", ANN, key="open").outcome(WAIT_S)
        client.submit("renew", ANN, key="asleep").waiting().answer(WAIT_S)
    billing_app.broken.clear()
    billing.days_ahead = 1.1
    with billing.start(scheduled, paused=True) as client:
        before = billing.ask("list")
        assert client.lookup(key="paid").outcome(WAIT_S).results == {"charge": ANN.model_dump()}
        waiting = [client.lookup(key=key) for key in ("open", "asleep")]
        for refused in (client.submit("fee", ANN), client.cancel(key="asleep")):
            with pytest.raises(DefiniteError, match=r"E_PAUSED.*inspection"):
                refused.outcome(WAIT_S)
        assert billing.run("cancel", "asleep").exit_code == 1
        status = billing.ask("status")
        assert not status["healthy"]
        assert "--paused" in status["advice"][0]["what"]
        assert billing.ask("list") == before
        assert not any(one.done() for one in waiting)
    assert charges() == ["ann/1"]
    assert billing_app.mailed == []
    with billing.start(scheduled):
        until(lambda: (len(charges()), billing_app.mailed), (3, ["ann"]))


def test_a_moved_deployment_names_its_successor(billing: Billing, tmp_path: Path) -> None:
    billing.start().close()
    billing.ask("copy", "--move", billing.data, tmp_path / "successor")
    billing.ask("copy", billing.data, tmp_path / "another")
    for start in (billing.start, lambda: connect(billing.data, start=False)):
        with pytest.raises(DefiniteError, match=f"E_DATA_DIR.* moved to {tmp_path}/successor"):
            start()
    with connect(tmp_path / "successor", in_process=True) as client:
        assert client.deployment.warnings == []
        assert billing.ask("reconcile")["losses"] == []


def test_a_copied_deployment_warns_until_it_has_changed(billing: Billing, tmp_path, caplog) -> None:
    billing.start().close()
    billing.ask("copy", billing.data, tmp_path / "copy")
    with caplog.at_level(logging.WARNING, "raytx"), billing.start() as client:
        assert client.submit("nothing", ANN).outcome(WAIT_S).committed
    assert caplog.text.count(f"was copied to {tmp_path}/copy") == 1
    shutil.rmtree(tmp_path / "copy")
    with billing.start() as client:
        assert client.deployment.warnings == []


def test_a_client_that_only_joins_starts_nothing(billing: Billing) -> None:
    with pytest.raises(IndefiniteError, match="no deployment runs"):
        connect(billing.data, app=billing_app.app, start=False)
    assert not place_at(billing.data).exists()
    with billing.start(), connect(billing.data, start=False) as joined:
        assert joined.submit("nothing", ANN).outcome(WAIT_S).committed
    with pytest.raises(IndefiniteError, match="no deployment runs"):
        connect(billing.data, start=False)
    with pytest.raises(DefiniteError, match="in_process: applies only to a start"):
        connect(billing.data, start=False, in_process=True)
