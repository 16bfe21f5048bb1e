"""What callers and operators can do about a flow that has awaited a `perform_` handler."""

import json
import re
import shlex
import shutil
import time
from decimal import Decimal

import pytest
from starlette.testclient import TestClient
from typer.testing import CliRunner

from integration.console_buttons import attached_site, console_buttons, page_of
from integration.payouts_app import CONFIRMED, Bank, BankFolder, Paid, Payout
from integration.shop import kill_actors, running
from polling import WAIT_S, until
from raytx import DefiniteError, Operator, TransactionQuery, connect
from raytx.admin.audit.auditor import audit
from raytx.cli.main import cli
from raytx.console.queries import Queries
from raytx.serve import create_app

APP = "integration.payouts_app:app"
DAY_NS = 24 * 3_600 * 10**9
FOUND = '{"transfer": "by phone", "fee": 0.25}'


class Office:
    def __init__(self, folder):
        self.data = folder / "data"
        self.bank = BankFolder(folder)
        self.payout = Payout(folder=str(folder))
        self.client = None

    def start(self):
        self.client = connect(self.data, app=APP, in_process=True)

    def restart(self):
        self.client._close_and_log(0)
        self.start()

    def run(self, command):
        words = shlex.split(command)[1:]
        data = [] if "--data" in words else ["--data", str(self.data)]
        shown = CliRunner().invoke(cli, [*words, *data], env={"COLUMNS": "500"}).output
        return " ".join(shown.split())

    def submit(self, flow="pay_out", trouble=""):
        if trouble:
            self.bank.switch(trouble, on=True)
        self.client.start(flow, self.payout, key="p").answer(WAIT_S)
        until(lambda: self.bank.has("called"))
        return self.found().transaction

    def asleep(self, flow="pay_and_confirm"):
        self.client.submit(flow, self.payout, key="p").waiting().answer(WAIT_S)
        return self.found().transaction

    def parked(self, trouble):
        transaction = self.submit(trouble=trouble)
        until(lambda: self.found().parked_steps)
        return transaction

    def found(self):
        return self.client.transactions(TransactionQuery(key="p")).answer(WAIT_S)[0]

    def codes(self):
        return [parked.code for parked in self.found().parked_steps]

    def outcome(self):
        return self.client.lookup(key="p").outcome(WAIT_S)

    def check_books(self):
        until(lambda: self.client.transactions(TransactionQuery(state="open")).answer(), [])
        report = audit(self.data, self.client.deployment.app).to_json()
        assert report["ok"], report


@pytest.fixture
def office(tmp_path, monkeypatch):
    monkeypatch.setattr("raytx.deploy.in_process.host.FINISH_S_MAX", 0)
    office = Office(tmp_path)
    office.start()
    yield office
    office.client._close_and_log(0)


@pytest.mark.parametrize("flow", ["pay_out", "pay_over_http"])
def test_the_flow_gets_the_result_or_the_refusal(office, flow):
    outcome = office.client.submit(flow, office.payout, key="p").outcome(WAIT_S)
    assert Paid.model_validate(outcome.value) == Paid(transfer="t1", fee=Decimal("0.10"))
    office.bank.switch("refusing", on=True)
    assert office.client.submit(flow, office.payout).outcome(WAIT_S).code == "OVER_LIMIT"
    assert office.bank.payouts() == 1
    assert re.search("pay .*bank .* DONE", office.run("raytx show p"))
    office.check_books()


@pytest.mark.parametrize("restarts", [False, True])
def test_an_operator_supplies_the_result_that_was_lost(office, restarts):
    office.submit(trouble="garbled")
    if restarts:
        office.restart()
    resolve = "raytx resolve p pay --reason served"
    assert "perform_pay would have returned" in office.run(resolve)
    assert "does not fit" in office.run(f"{resolve} --result 7")
    office.run(f"{resolve} --result '{FOUND}'")
    assert Paid.model_validate(office.outcome().value).fee == Decimal("0.25")
    assert office.bank.payouts() == 1
    office.check_books()


def test_a_provider_without_keys_is_called_again_only_on_request(office, monkeypatch):
    monkeypatch.setattr(Bank, "keys_kept_ms", 0)
    office.restart()
    office.submit(trouble="broken")
    until(office.codes, ["E_KEY_FORGOTTEN"])
    office.bank.switch("broken", on=False)
    office.restart()
    assert "--result JSON" in office.run("raytx show p")
    assert office.bank.payouts() == 0
    office.run("raytx retry p --not-served")
    assert office.outcome().committed


def test_a_form_asks_about_a_repeated_call_only_once_its_pause_has_ended_it(office):
    transaction = office.submit(trouble="broken")
    place = office.client.deployment.place
    address = f"/acts/new?act=cancel&id={transaction}"
    with attached_site(place, APP) as site, TestClient(site, "http://127.0.0.1:8300") as browser:
        assert 'name="not_served"' not in browser.get(address).text
        office.run("raytx pause --service bank --reason outage")
        until(lambda: 'name="not_served"' in browser.get(address).text)
        (pause,) = Queries(place, APP).pauses()
        assert time.time() * 1_000 >= pause.at_ms + Bank.call_ms_max


def test_a_cancel_of_an_unserved_call_needs_its_retries_to_be_paused(office):
    office.submit(trouble="broken")
    assert "raytx pause --service bank" in office.run("raytx cancel p --not-served")
    office.run("raytx pause --service bank --reason outage")
    # A call from just before the pause may still take effect.
    assert "E_CALL_UNDER_WAY" in office.run("raytx cancel p --not-served")
    until(lambda: "E_CALL_UNDER_WAY" not in office.run("raytx cancel p --not-served"))
    assert office.outcome().code == "E_CANCELLED"
    office.bank.switch("broken", on=False)
    office.run("raytx resume --service bank")
    office.check_books()
    assert office.bank.payouts() == 0
    # Nothing was kept, so a filter may redrive it.
    office.run("raytx redrive --flow pay_out --include cancelled --yes --reason again")
    until(office.bank.payouts, 1)


def check_cancel_awaits_hanging_thread(office, replace_shard):
    office.submit(trouble="hanging")
    try:
        office.run("raytx pause --service bank --reason outage")
        replace_shard()
        assert "E_CALL_UNDER_WAY" in office.run("raytx cancel p --not-served")
        time.sleep(2 * Bank.call_ms_max / 1_000)
        assert "E_CALL_UNDER_WAY" in office.run("raytx cancel p --not-served")
    finally:
        office.bank.switch("broken", on=True)
        office.bank.switch("hanging", on=False)
    until(lambda: "E_CALL_UNDER_WAY" not in office.run("raytx cancel p --not-served"))
    assert (office.outcome().code, office.bank.payouts()) == ("E_CANCELLED", 0)


def test_a_restart_does_not_end_the_hanging_thread_of_a_paused_call(office):
    check_cancel_awaits_hanging_thread(office, office.restart)


@pytest.mark.needs_ray
def test_on_ray_a_crash_of_the_shard_does_not_end_a_hanging_thread(head, tmp_path):
    office = Office(tmp_path)
    with running(office.data, APP) as office.client:
        check_cancel_awaits_hanging_thread(office, lambda: kill_actors(office.client, "shard-0"))


@pytest.mark.parametrize("restarts", [False, True])
def test_a_parked_flow_refuses_every_cancel_and_continues_after_a_retry(office, restarts):
    office.parked("closed")
    if restarts:
        office.restart()
    with pytest.raises(DefiniteError, match=r"E_TOO_LATE.*step 'pay'.*may_abort=True"):
        office.client.cancel(key="p").outcome(WAIT_S)
    for command in "raytx cancel p", "raytx cancel p --not-served":
        assert "step 'pay' has taken effect" in office.run(command)
    office.bank.switch("closed", on=False)
    office.run("raytx retry p")
    assert office.outcome().committed
    assert office.bank.payouts() == 1
    office.check_books()


def test_the_advice_of_show_ends_a_flow_that_cannot_continue(office):
    office.parked("closed")
    assert "E_STILL_OPEN" in office.run("raytx forget p --yes --json")
    office.run(re.search("`(raytx resolve .*?)`", office.run("raytx show p"))[1])
    assert "step 'pay'" in office.outcome().message
    assert re.search("pay bank .* KEPT", office.run("raytx show p"))
    office.check_books()
    office.run("raytx forget p --yes")
    stored = b"".join(path.read_bytes() for path in office.data.rglob("*.sqlite*"))
    assert b"perform" in stored
    assert b"Ann Example" not in stored
    office.check_books()


def test_an_operator_can_resolve_a_sleeper_but_not_cancel_it(office):
    office.asleep()
    assert "step 'pay' has taken effect" in office.run("raytx cancel p")
    office.run("raytx resolve p --reason refunded")
    assert not office.outcome().committed
    office.check_books()


def test_a_redrive_pays_again_only_if_it_names_the_transaction(office):
    office.asleep()
    office.client.signal(CONFIRMED, False, key="p").answer(WAIT_S)
    assert office.outcome().code == "DISPUTED"
    office.check_books()
    redrive = "raytx redrive --yes --reason again --include signalled --include submitted"
    assert "step 'pay' was not undone" in office.run(f"{redrive} p")
    assert "by id or key" in office.run(f"{redrive} --include kept --flow pay_and_confirm")
    assert office.bank.payouts() == 1
    office.run(f"{redrive} --include kept p")
    until(office.bank.payouts, 2)


@pytest.mark.parametrize("by_operator", [False, True])
def test_the_cancel_of_a_series_reaches_the_successor(office, by_operator):
    office.asleep("pay_rent")
    if by_operator:
        assert "successor is cancelled" in office.run("raytx cancel p --series")
    else:
        with pytest.raises(DefiniteError, match=r"E_TOO_LATE.*successor is cancelled"):
            office.client.cancel(key="p", series=True).outcome(WAIT_S)
    office.restart()
    office.client.signal(CONFIRMED, True, key="p").answer(WAIT_S)
    assert office.outcome().committed
    office.check_books()
    successor = office.client.lookup(key=f"after/{office.found().transaction}")
    assert successor.outcome(WAIT_S).code == "E_CANCELLED"
    assert office.bank.payouts() == 1


def test_a_cancel_over_http_names_the_step(office):
    office.asleep()
    token = "secret".ljust(32, "-")
    with TestClient(create_app(office.client, token=token)) as http:
        headers = {"authorization": f"Bearer {token}"}
        answer = http.post("/v1/transactions/cancel?key=p", headers=headers)
    assert answer.status_code == 410
    assert "step 'pay'" in answer.json()["detail"]


@pytest.fixture
def press(office):
    with console_buttons(office.client.deployment.place, APP) as press:
        yield press


def test_the_console_takes_a_result(office, press):
    transaction = office.submit(trouble="garbled")
    assert press(transaction, "Record the result", result="{").is_client_error
    assert "does not fit" in press(transaction, "Record the result", result="7").text
    press(transaction, "Record the result", result=FOUND)
    assert office.outcome().committed
    assert "step pay was given a result by hand, by console" in office.run("raytx show p")


def test_the_console_cancels_an_unserved_call(office, press):
    transaction = office.submit(trouble="broken")
    Operator(office.client).pause(service="bank", who="ann", reason="outage")
    # The form asks for the statement only once the last call has ended.
    time.sleep(Bank.call_ms_max / 1_000)
    until(lambda: "E_CALL_UNDER_WAY" not in press(transaction, "Cancel", not_served="yes").text)
    assert office.outcome().code == "E_CANCELLED"


def test_the_console_resolves_a_parked_flow(office, press):
    transaction = office.parked("closed")
    press(transaction, "Abort without undoing")
    assert not office.outcome().committed
    office.check_books()
    page = page_of(office.client.deployment.place, APP, transaction)
    assert "must be settled by hand" in page
    assert not re.search("No action is needed|rolled back", page)


def lose_a_payout(office, *, before_its_stage=False):
    """Restore a backup from before the call, which has then been served."""
    if before_its_stage:
        office.asleep("confirm_and_pay")
    else:
        office.submit("pay_and_confirm", trouble="broken")
    office.run(f"raytx backup {office.data}-backup")
    if before_its_stage:
        office.client.signal(CONFIRMED, True, key="p").answer(WAIT_S)
    else:
        office.bank.switch("broken", on=False)
    until(office.bank.payouts, 1)
    office.client._close_and_log(0)
    office.data = shutil.copytree(f"{office.data}-backup", f"{office.data}-new", symlinks=True)
    office.bank.switch("called", on=False)


@pytest.mark.parametrize("finding", ["--served pay", ""])
def test_a_lost_call_is_not_repeated_under_a_forgotten_key(office, monkeypatch, finding):
    lose_a_payout(office, before_its_stage=True)
    real_ns = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: real_ns() + 2 * DAY_NS)
    office.start()
    office.client.signal(CONFIRMED, True, key="p").answer(WAIT_S)
    until(office.codes, ["E_FAILOVER"])
    office.run(f"raytx retry p {finding}")
    until(office.codes, ["E_KEY_FORGOTTEN"])
    office.restart()
    office.run("raytx retry p --served pay")
    resolve = f"raytx resolve p pay --reason served --result '{FOUND}'"
    until(lambda: "counts as served" in office.run(resolve))
    assert office.outcome().committed
    assert not office.bank.has("called")


def test_a_restored_flow_makes_no_other_call_in_place_of_a_served_one(office):
    lose_a_payout(office, before_its_stage=True)
    office.start()
    office.client.signal(CONFIRMED, False, key="p").answer(WAIT_S)
    until(office.codes, ["E_FAILOVER"])
    office.run("raytx retry p --served pay")
    until(lambda: "performed step 'compensate' before" in office.run("raytx show p"))
    assert office.bank.payouts() == 1


def test_a_restored_flow_keeps_its_protection_and_pays_once(office):
    lose_a_payout(office)
    office.start()
    advice = until(lambda: re.search("`([^`]* --served) STEP", office.run("raytx reconcile")))
    assert "E_TOO_LATE" in office.run("raytx cancel p")
    office.run(f"{advice[1]} pay")
    office.client.lookup(key="p").waiting().answer(WAIT_S)
    assert "E_TOO_LATE" in office.run("raytx cancel p")
    office.client.signal(CONFIRMED, True, key="p").answer(WAIT_S)
    assert office.outcome().committed
    assert office.bank.payouts() == 1


@pytest.mark.needs_ray
def test_on_ray_neither_a_cancel_nor_crashes_abort_an_unanswered_call(head, tmp_path):
    office = Office(tmp_path)
    with running(office.data, APP) as office.client:
        office.submit(trouble="garbled")
        cancel = office.client.cancel(key="p")
        kill_actors(office.client, "shard-0", "service-bank")
        office.bank.switch("garbled", on=False)
        assert office.outcome().committed
        assert cancel.outcome(WAIT_S).committed
        assert office.bank.payouts() == 1
        assert json.loads(office.run("raytx show p --json"))["decision"] == "COMMIT"
        office.check_books()
