"""How clients and operators follow, cancel, erase, deploy and restore a batch."""

import json
import re
import shlex
import shutil

import pytest
from pydantic import BaseModel
from typer.testing import CliRunner

from integration import batch_app
from integration.batch_app import Due, Night, lines, note
from integration.console_buttons import console_buttons
from integration.sellers_app import Run
from integration.sellers_rig import SellersMarket
from polling import WAIT_S, until
from raytx import (
    App,
    BatchResult,
    DefiniteError,
    Flow,
    Operator,
    RetryPolicy,
    TransactionQuery,
    Tx,
    connect,
)
from raytx.admin.audit.auditor import audit
from raytx.application.batch_flow import BATCH
from raytx.cli.main import cli
from raytx.client import batches
from raytx.deploy.check.app_definitions import definitions_of
from raytx.deploy.check.deploy_check import obstacles_of
from raytx.orchestrator.core.load import admission
from raytx.orchestrator.transaction_log.reader import LogReader
from skipped_calls import skip_lost_calls

APP = "integration.batch_app:app"
PEOPLE = ["ann", "broke", "slow", "slower"]
DAY_S = 86_400


class Office:
    def __init__(self, folder):
        self.folder = folder
        self.data = folder / "data"
        self.start()

    def start(self):
        self.client = connect(self.data, app=APP, in_process=True)

    def run(self, command):
        words = [*shlex.split(command)[1:], "--data", str(self.data)]
        return " ".join(CliRunner().invoke(cli, words, env={"COLUMNS": "500"}).output.split())

    def begin(self, people=PEOPLE, sleep_s=0):
        for person in people:
            note(self.folder, "people", person)
        night = Night(folder=str(self.folder), sleep_s=sleep_s)
        return self.client.submit("nightly", night, key="night")

    def progress(self):
        return self.client.batch("report").answer(WAIT_S)

    def with_two_sleepers(self):
        self.begin(sleep_s=DAY_S).outcome(WAIT_S)
        until(lambda: self.progress().open, 2)

    def result(self):
        until(lambda: self.client.transactions(TransactionQuery(key="report")).answer(WAIT_S))
        value = self.client.lookup(key="report").outcome(WAIT_S).value
        result = BatchResult.model_validate(value, from_attributes=True)
        until(lambda: self.client.transactions(TransactionQuery(state="open")).answer(WAIT_S), [])
        assert audit(self.data, self.client.deployment.app).to_json()["ok"]
        return result.committed, result.aborted


@pytest.fixture
def office(tmp_path, monkeypatch):
    monkeypatch.setattr("raytx.deploy.in_process.host.FINISH_S_MAX", 0)
    office = Office(tmp_path)
    yield office
    office.client._close_and_log(0)


def test_a_client_and_an_operator_see_the_progress_and_cancel_the_rest(office):
    office.with_two_sleepers()
    assert office.progress().model_dump() == {
        "total": 4,
        "open": 2,
        "parked": 0,
        "committed": 1,
        "aborted": {"DECLINED": 1},
        "aborted_keys": ["renew/broke"],
    }
    for key in "report", "report/batch", "night":
        shown = office.run(f"raytx show {key}")
        assert re.search(r"batch report: 4 of renew, then report \[#+\.+\] 50%", shown)
        assert "2 open, 1 committed, 1 aborted (1 DECLINED) open: renew/slow, renew/slower" in shown
        assert "count" not in shown.replace("a batch counts as one", "")
        assert ("a batch counts as one" in shown) == (key == "night")
        assert not re.search("deadline|woken", shown)
        assert "begun" in shown
    assert json.loads(office.run("raytx show report --json"))["batches"][0]["open"] == 2
    assert "cancelled 2 of 2 open children" in office.run("raytx cancel --batch report")
    assert office.result() == (1, {"DECLINED": 1, "E_CANCELLED": 2})
    assert "100%" in office.run("raytx show report")
    flows = [change.flow for change in office.client.changes(follow=False)]
    assert flows == ["nightly", "renew", "report"]


def test_children_that_have_yet_to_start_can_be_cancelled(office):
    office.run("raytx pause --flow renew --reason wait")
    office.begin().outcome(WAIT_S)
    assert office.progress().open == 4
    until(lambda: "cannot start" in office.run("raytx show report"))
    assert "4 not started" in office.run("raytx show report")
    results = Operator(office.client).cancel(["report"], who="ada", batch=True)
    assert [result.done for result in results] == ["done"] * 4
    assert office.result() == (0, {"E_CANCELLED": 4})
    assert lines(office.folder, "charges") == []


def test_a_program_cancels_children_that_have_yet_to_start(office):
    office.run("raytx pause --flow renew --reason wait")
    office.begin().outcome(WAIT_S)
    assert office.client.cancel_batch("report").answer(WAIT_S) == 4
    assert office.result() == (0, {"E_CANCELLED": 4})
    assert office.client.cancel_batch("report").answer(WAIT_S) == 0


def test_a_parked_payout_does_not_hold_up_the_cancel_of_the_other_children(tmp_path, monkeypatch):
    monkeypatch.setattr(batches, "CANCELS_AT_ONCE", 1)
    monkeypatch.setattr(batches, "ANSWER_WAIT_S", 0.2)
    with SellersMarket(tmp_path).in_process() as market:
        market.books.switch("losing", on=True)
        market.client.submit("sell_all", Run(folder=str(tmp_path)), key="run").outcome(WAIT_S)
        until(lambda: [one.key for one in market.find(code="E_KEY_FORGOTTEN")], ["lost"])
        assert market.client.cancel_batch("april").answer(WAIT_S) == 1
        assert market.found("asleep").code == "E_CANCELLED"
        assert market.codes("lost") == ["E_KEY_FORGOTTEN"]


def test_a_batch_is_not_redriven(office):
    office.with_two_sleepers()
    office.client.cancel(key="report/batch").applied().answer(WAIT_S)
    assert "it is a batch" in office.run("raytx redrive report/batch --include cancelled --yes")


def test_a_batch_whose_key_was_cancelled_first_starts_no_child(office):
    assert office.client.cancel(key="report").outcome(WAIT_S).not_found
    office.begin()
    until(lambda: "E_KEY_ABORTED" in office.run("raytx show night"))
    assert lines(office.folder, "charges") == []


def test_a_second_batch_under_a_used_key_says_what_to_change(office):
    office.begin(["ann"])
    office.result()
    note(office.folder, "people", "bob")
    office.client.submit("nightly", Night(folder=str(office.folder)), key="again").outcome(WAIT_S)
    until(lambda: "its key 'report' was used before" in office.run("raytx show again"))


def test_the_console_cancels_the_open_children(office):
    office.with_two_sleepers()
    [night] = office.client.transactions(TransactionQuery(key="night")).answer(WAIT_S)
    with console_buttons(office.client.deployment.place, APP) as press:
        assert "2 of 2" in press(night.transaction, "Cancel the open children").text
    assert office.result() == (1, {"DECLINED": 1, "E_CANCELLED": 2})


@pytest.mark.parametrize(("person", "step"), [("some", "redeem"), ("paid", "")])
def test_a_parked_holder_keeps_its_turn_until_it_is_resolved(office, monkeypatch, person, step):
    # By default, a rollback is parked only after 20 attempts, which take over half a minute.
    monkeypatch.setitem(Tx.step.__kwdefaults__, "finish_retry", RetryPolicy(attempts_max=2))
    due = Due(folder=str(office.folder), person=person)
    office.client.start("get_stuck", due, key="stuck").answer(WAIT_S)
    [stuck] = until(lambda: office.client.transactions(TransactionQuery(parked=True)).answer())
    waiter = office.client.submit("renew", due, key="waiter")
    reason = f"transaction {stuck.transaction} has the turn at 'account/4'"
    until(lambda: reason in office.run("raytx show waiter"))
    office.run(f"raytx resolve stuck {step} --reason done")
    assert waiter.outcome(WAIT_S).committed


def test_wrong_requests_are_refused(office):
    with pytest.raises(DefiniteError, match="no batch has the key 'report'"):
        office.progress()
    assert "no batch has the key" in office.run("raytx cancel --batch report")
    assert "without filters" in office.run("raytx cancel --batch --flow renew")


def test_forgetting_a_child_erases_every_copy_of_its_input(office):
    office.with_two_sleepers()
    assert "E_STILL_OPEN" in office.run("raytx forget --label person=ann --yes")
    office.run("raytx cancel --batch report")
    office.result()
    office.run("raytx forget --label person=ann --yes")
    log = LogReader(office.client.deployment.place.read_log())
    records = [one.record for one in log.records()]
    log.close()
    assert not [record for record in records if "person\\xa3ann" in repr(record)]
    assert [record for record in records if "person\\xa5broke" in repr(record)]
    with pytest.raises(DefiniteError, match="has been erased"):
        office.progress()
    assert audit(office.data, office.client.deployment.app).to_json()["ok"]


class Renamed(BaseModel):
    folder: str
    customer: str = ""
    sleep_s: int = 0


class Longer(BatchResult):
    folder: str
    recipient: str


@pytest.mark.parametrize(
    ("name", "model", "problem"),
    [
        ("renew", Renamed, "entry 1 of a batch gives to renew has the field 'person'"),
        ("report", Longer, "input that a batch gives to report cannot be read"),
        ("report", None, "a batch has yet to start report, which the app no longer has"),
    ],
)
def test_the_deploy_check_reads_the_stored_inputs(office, name, model, problem):
    async def run(tx: Tx, _) -> None: ...

    def obstacles(flows):
        app = App(flows=flows)
        found = obstacles_of(office.client.deployment.place, app, definitions_of(app, APP, "new"))
        return [obstacle.message for obstacle in found]

    office.run("raytx pause --flow renew --reason wait")
    office.begin().outcome(WAIT_S)
    office.progress()
    assert obstacles(batch_app.app.flows) == []
    flows = [flow for flow in batch_app.app.flows if flow.name != name]
    flows += [Flow(name=name, input=model, run=run, services=[])] if model else []
    assert any(problem in message for message in obstacles(flows))


def test_a_child_that_the_code_refuses_parks_the_batch_but_delays_no_other(office, monkeypatch):
    def check(sagas, request, real=admission.check):
        if request.key == "renew/ann":
            raise DefiniteError("E_INVALID_INPUT", "person: is no longer valid")
        return real(sagas, request)

    monkeypatch.setattr(admission, "check", check)
    # The batch is parked at its deadline, which is usually 30 s.
    monkeypatch.setattr(type(BATCH), "deadline_ms", 2_000)
    office.begin().outcome(WAIT_S)
    until(lambda: office.progress().open, 1)
    until(lambda: "parked: " in office.run("raytx show report"))
    assert "the child 'renew/ann' cannot start: person" in office.run("raytx show report")
    office.client.cancel(key="renew/ann").outcome(WAIT_S)
    office.run("raytx retry report/batch")
    assert office.result() == (2, {"DECLINED": 1, "E_CANCELLED": 1})


@pytest.mark.parametrize("gate", ["closed", "paused"])
def test_a_restored_batch_or_parent_charges_nobody_twice(office, monkeypatch, gate):
    """The backup is taken before the parent has read the people, or before the children start."""
    office.run("raytx pause --flow renew --reason wait")
    if gate == "closed":
        (office.folder / "closed").touch()
    office.begin(["ann", "bob"])
    until(lambda: "people" in office.run("raytx show night"))
    if gate == "paused":
        office.progress()
    office.run(f"raytx backup {office.data}-backup")
    (office.folder / "closed").unlink(missing_ok=True)
    office.run("raytx resume --flow renew")
    assert office.result() == (2, {})
    charges = set(lines(office.folder, "charges"))
    office.client._close_and_log(0)
    (office.folder / "people").write_text("cy\nbob\nann\n")
    office.data = shutil.copytree(f"{office.data}-backup", f"{office.data}-new", symlinks=True)
    office.start()
    skip_lost_calls(monkeypatch)
    office.run("raytx resume --flow renew")
    count = 3 if gate == "closed" else 2

    def parked_children():
        office.run("raytx retry night --not-served")
        query = TransactionQuery(flow="renew", code="E_FAILOVER", parked=True)
        return len(office.client.transactions(query).answer(WAIT_S))

    until(parked_children, count)
    assert set(lines(office.folder, "charges")) == charges
    office.run("raytx retry --flow renew --not-served --yes")
    assert office.result() == (count, {})
    assert len(set(lines(office.folder, "charges"))) == count
