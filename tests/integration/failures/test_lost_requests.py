"""What operators and callers see of repeated submits and held waits after a restore."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from datetime import timedelta
from pathlib import Path

import pytest
from starlette.testclient import TestClient
from typer.testing import CliRunner

from built_commands import build_cli
from integration import billing_app
from integration.billing import Billing, billing, charges, keys  # noqa: F401 - a fixture
from integration.billing_app import Bill
from polling import WAIT_S, until
from raytx import App, Event, Flow, IndefiniteError, Operator, Tx
from raytx.console.security import Access
from raytx.serve import create_app
from raytx.storage.data_directory import DataDirectory
from raytx.storage.place import Loss, Place
from samples import sample
from unit.console.site import ConsoleSite, form_token

# ruff: noqa: F811 - the tests take the fixture

RAYTX = Path(sys.executable).with_name("raytx")
TESTS = Path(__file__).parents[2]
ANN = Bill(what="ann")
ON_SQLITE = pytest.mark.parametrize("billing", ["sqlite"], indirect=True)
paid = Event("paid", bool)


@Flow.define(services=[], events=[paid])
async def invoice(tx: Tx, bill: Bill) -> None:
    await tx.wait(paid, timeout=timedelta(hours=1))


@Flow.define(services=[billing_app.cards], events=[paid])
async def deposit(tx: Tx, bill: Bill) -> None:
    await tx.step(billing_app.cards.prepare_charge, bill)
    await tx.wait(paid, timeout=timedelta(hours=1))


@Flow.define(services=[])
async def delegate(tx: Tx, bill: Bill) -> None:
    tx.start(billing_app.collect, bill, key=f"collect/{bill.what}")


app = App(services=[billing_app.cards], flows=[invoice, deposit, delegate, billing_app.collect])


def restore_overdue(billing: Billing, **flows: Flow) -> None:
    with billing.start(app) as client:
        for key, flow in flows.items():
            client.submit(flow, Bill(what=key), key=key).waiting().answer(WAIT_S)
    billing.restore(billing.back_up())
    billing.days_ahead = 0.5


def test_held_flows_appear_as_parked_until_their_events_are_sent_again(billing: Billing) -> None:
    restore_overdue(billing, ann=invoice, bob=invoice, cem=deposit)
    with billing.start(app) as client:
        Operator(client).list_lost_orders(complete=True, who="ann")
        client.submit(invoice, ANN, key="new").waiting().answer(WAIT_S)
        for filters in ({"parked": True}, {"code": "E_FAILOVER"}):
            assert keys(client, **filters) == ["ann", "bob", "cem"]
        assert keys(client, parked=True, flow="deposit") == ["cem"]
        assert keys(client, parked=False) == ["new"]
        assert "E_FAILOVER" in billing.run("list", "--parked").stdout
        assert billing.run("status", "--check").exit_code == 1
        assert "3 parked" in billing.run("status").stdout
        found = billing.ask("reconcile")
        assert [work["overdue_event"] for work in found["parked"]] == ["paid"] * 3
        assert found["sleeping"] == []
        assert "3 overdue waits" in billing.run("reconcile").stdout
        assert "3 parked items" in billing.run("reconcile", "--close", "--yes", "--json").output

        billing.run("retry", "--parked", "--not-served", "--yes")
        client.signal(paid, True, key="ann").answer(WAIT_S)
        assert client.lookup(key="ann").outcome(WAIT_S).committed
        billing.ask("retry", "bob", "--not-served")
        assert not client.lookup(key="bob").outcome(WAIT_S).committed
        billing.ask("resolve", "cem", "--reason", "served")
        assert keys(client, parked=True) == []
        assert billing.ask("reconcile", "--close", "--yes")["closed"]


@ON_SQLITE
def test_a_held_flow_is_parked_in_every_view_and_the_console_can_retry_it(billing) -> None:
    restore_overdue(billing, ann=invoice)
    with billing.start(app):
        shown = billing.ask("show", "ann")
        assert [parked["code"] for parked in shown["parked"]] == ["E_FAILOVER"]
        checked = billing.run("status", "--check", "--json")
        assert checked.exit_code == 1
        advice = json.loads(checked.stdout)["advice"]
        held, problem = [one["what"] for one in advice if one["severity"] == "bad"]
        assert held.startswith("sales are held")
        assert problem.startswith("1 parked: E_FAILOVER")
    txn = shown["transaction"]
    site = ConsoleSite(DataDirectory(Path(billing.data)), Access(), app="")
    site.link.attach()
    browser = site.browser()
    for path in ("/parked", "/transactions?parked=yes", f"/transactions/{txn}"):
        assert "is overdue" in browser.get(path).text, path
    details = browser.get(f"/transactions/{txn}").text
    assert "the wait times out" not in details
    assert "act=retry" in details
    page = browser.get(f"/acts/new?act=retry&id={txn}").text
    form = {"act": "retry", "id": txn, "reason": "compared", "not_served": "yes"}
    browser.post("/acts", data=form | {"form_token": form_token(page)})
    assert [arguments["served"] for _, arguments in site.link.requested] == [()]


@ON_SQLITE
def test_a_start_names_an_open_loss_and_the_next_command(billing, tmp_path) -> None:
    billing.start().close()
    billing.restore(billing.back_up())
    words = ["up", "--in-process", "--app", "integration.billing_app:app", "--data", billing.data]
    output = tmp_path / "output"
    with output.open("w") as file:
        up = subprocess.Popen([RAYTX, *words], cwd=TESTS, stdout=file, stderr=file)
    try:
        until(lambda: "--nothing-lost" in output.read_text() or up.poll() is not None)
    finally:
        up.terminate()
        up.wait()
    assert "may have lost commits" in output.read_text()
    assert f"`raytx reconcile --data {billing.data}`" in output.read_text()


@ON_SQLITE
def test_a_planned_move_takes_one_confirmed_command(billing: Billing) -> None:
    restore_overdue(billing, ann=deposit, bob=deposit)
    with billing.start(app) as client:
        client.signal(paid, True, key="ann").answer(WAIT_S)
        until(lambda: keys(client, parked=True, sleeping=False), ["ann"])
        words = ["reconcile", "--nothing-lost", "--data", billing.data, "--json"]
        assert "not confirmed" in CliRunner().invoke(build_cli(""), words, input="n\n").output
        assert billing.ask("reconcile")["losses"]
        assert billing.ask("reconcile", "--nothing-lost", "--yes") == {"closed": True, "freed": 1}
        assert client.lookup(key="ann").outcome(WAIT_S).committed
        assert not client.lookup(key="bob").outcome(WAIT_S).committed
        assert billing.ask("reconcile", "--nothing-lost") == {"closed": False, "freed": 0}


@ON_SQLITE
def test_a_planned_move_is_refused_if_lost_commits_were_counted(billing, monkeypatch) -> None:
    restore_overdue(billing, ann=invoice)
    with billing.start(app) as client:
        counted = Loss(at_ms=2, kept_ms=1, turns=3, decisions=0, is_counted=True)
        monkeypatch.setattr(Place, "open_losses", lambda _: [counted])
        refused = billing.run("reconcile", "--nothing-lost", "--yes", "--json")
        assert refused.exit_code
        assert "3 lost commits" in refused.output
        assert keys(client, parked=True) == ["ann"]


@ON_SQLITE
@pytest.mark.parametrize(
    ("way", "flow", "parked"),
    [
        ("submit", "collect", "ann"),
        ("start", "delegate", "collect/ann"),
        ("http", "collect", "ann"),
        *sample(
            [],
            long=[
                ("submit", "delegate", "collect/ann"),
                ("start", "collect", "ann"),
                ("http", "delegate", "collect/ann"),
            ],
        ),
    ],
)
def test_a_listed_order_charges_no_card_twice(billing, way, flow, parked) -> None:
    def send(key: str) -> None:
        if way == "http":
            path = f"/v1/flows/{flow}/transactions?wait=0"
            answer = http.post(path, json={"what": key}, headers={"Idempotency-Key": key})
            assert answer.is_success, answer.text
        elif way == "start":
            caller.start(flow, Bill(what=key), key=key).answer(WAIT_S)
        else:
            caller.submit(flow, Bill(what=key), key=key)

    with billing.start(app) as caller:
        backup = billing.back_up()
        http = TestClient(create_app(caller), base_url="http://localhost")
        send("ann")
        until(charges, ["ann/1"])
    billing.restore(backup)
    with billing.start(app) as caller:
        assert Operator(caller).list_lost_orders(billing_app.charged, complete=True, who="ann") == 1
        http = TestClient(create_app(caller), base_url="http://localhost")
        send("ann")
        send("bob")
        until(lambda: (keys(caller, parked=True), charges()), ([parked], ["ann/1", "bob/1"]))
        (work,) = billing.ask("reconcile")["parked"]
        assert work["key"] == parked
        assert f"{work['provider_key']}charge-prepare" in billing_app.charged
        answer = billing.run("retry", parked, "--json").stdout
        if flow == "collect":
            assert "--not-served" in answer
            billing.ask(*work["if_served"]["command"].split()[1:])
        else:
            # The child has the keys of its lost run, so a plain retry is safe.
            assert caller.lookup(key=parked).applied().answer(WAIT_S).committed
        assert charges() == ["ann/1", "bob/1"]


@ON_SQLITE
def test_a_program_that_connects_again_for_an_outcome_charges_no_card_twice(billing) -> None:
    with billing.start(app) as client:
        backup = billing.back_up()
        handle = client.submit(deposit, ANN, key="ann")
        handle.add_done_callback(lambda _: None)
        handle.waiting().answer(WAIT_S)
    with pytest.raises(IndefiniteError):
        handle.outcome(WAIT_S)
    shutil.rmtree(billing.data)
    shutil.copytree(backup, billing.data, symlinks=True)
    with billing.start(app) as client:
        Operator(client).list_lost_orders(keys=["ann"], complete=True, who="ann")
        client.submit(deposit, ANN, key="ann")
        until(lambda: keys(client, parked=True), ["ann"])
    assert charges() == ["ann/1"]
