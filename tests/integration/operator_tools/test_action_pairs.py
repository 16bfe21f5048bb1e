"""Operators' actions on turns, batches, several arguments and awaited `perform_` steps.

These are the pairs that the schedules of `simulation/generated_mixed.py` do not reach.
"""

import shlex
from dataclasses import replace

import pytest
from typer.testing import CliRunner

from integration.bookshelf_app import PARTS, app, broken, calls, job_of, report, run, shelf, turns
from polling import WAIT_S, until
from raytx import App, DefiniteError, TransactionQuery, connect
from raytx.cli.main import cli
from raytx.deploy.check.app_definitions import definitions_of
from raytx.deploy.check.deploy_check import obstacles_of
from stored_data.erasing import places_of
from stored_data.exporting import exported

APP = "integration.bookshelf_app:app"


class Library:
    def __init__(self, data):
        self.start(data)

    def start(self, data, deployed=APP):
        self.data = data
        self.client = connect(data, app=deployed, in_process=True)

    def stop(self):
        self.client._close_and_log(0)

    def run(self, command):
        words = shlex.split(command)[1:]
        data = [] if words[0] == "copy" else ["--data", str(self.data)]
        shown = CliRunner().invoke(cli, [*words, *data], env={"COLUMNS": "500"}).output
        return " ".join(shown.split())

    def submit(self, key, *parts, **fields):
        return self.client.submit("run", job_of(*parts, **fields), key=key)

    def found(self, **filters):
        return self.client.transactions(TransactionQuery(**filters)).answer(WAIT_S)

    def asleep(self, *keys):
        for key in keys:
            until(lambda key=key: self.found(key=key, sleeping=True))

    def wake(self, *keys):
        for key in keys:
            self.client.signal("go", key=key).answer(WAIT_S)

    def outcome(self, key):
        until(lambda: self.found(key=key))
        return self.client.lookup(key=key).outcome(WAIT_S)

    def with_open_work(self):
        """Leave a turn with a waiter, a batch, a reservation and a protected flow open."""
        self.submit("holder", "turn", "lend", "wait")
        self.asleep("holder")
        self.client.start("run", job_of("turn", "hold"), key="waiter").answer(WAIT_S)
        self.submit("parent", "batch", inner=[job_of("pay", "wait")])
        self.asleep("child/0")
        until(lambda: "has the turn" in self.run("raytx show waiter"))

    def finish_open_work(self):
        assert calls == [("pay", "ann", 5)]
        self.wake("holder", "child/0")
        assert self.outcome("all").value == [1, {}]
        self.check_books()
        assert calls == [("pay", "ann", 5), ("hold", "ann", 5), ("capture", "ann", 5)]

    def check_books(self):
        until(lambda: self.found(state="open"), [])
        assert "audit ok" in self.run("raytx audit")


@pytest.fixture
def library(tmp_path, monkeypatch):
    monkeypatch.setattr("raytx.deploy.in_process.host.FINISH_S_MAX", 0)
    calls.clear()
    broken.clear()
    library = Library(tmp_path / "data")
    yield library
    library.stop()


def test_a_snapshot_and_an_export_undo_the_open_steps(library, tmp_path):
    library.with_open_work()
    queries = {"default": (shelf.query_lent, 3), "given": ("shelf", "lent", 3, 7)}
    assert library.client.snapshot(queries).answer(WAIT_S) == {"default": 100, "given": 7}
    files = exported(library.client.deployment.place, tmp_path / "export", app)
    assert files["shelf"] == {"lent": 0}


def test_a_backup_and_a_copy_keep_the_open_work(library, tmp_path):
    library.with_open_work()
    assert "5 transactions" in library.run(f"raytx backup {tmp_path}/backup")
    library.stop()
    assert "every row is the same" in library.run(
        f"raytx copy --move {library.data} {tmp_path}/copy"
    )
    library.start(tmp_path / "copy")
    library.finish_open_work()


def test_open_work_outlasts_a_new_version_and_a_batch_follows_the_pin(library):
    async def fail(tx, job) -> None:
        await PARTS["abort"](tx, job)

    library.submit("holder", "turn", "pay", "wait")
    library.asleep("holder")
    library.stop()
    library.start(library.data, App(flows=[run, replace(run, version=2, run=fail), report]))
    library.run("raytx pin run --version 1 --reason wrong")
    library.submit("parent", "batch", inner=[job_of("turn", "pay")])
    until(lambda: "has the turn" in library.run("raytx show child/0"))
    library.wake("holder")
    assert library.outcome("all").value == [1, {}]
    assert calls == [("pay", "ann", 5)] * 2


def test_an_erasure_covers_turn_keys_arguments_and_an_operators_result(library):
    broken.add("pay")
    library.submit("k", "turn", "lend", "hold", "pay", reader="Zebulon")
    until(lambda: ("pay", "Zebulon", 5) in calls)
    library.run("""raytx resolve k pay --result '"receipt of Zebulon"' --reason served""")
    library.check_books()
    assert places_of("Zebulon", str(library.data))
    library.run("raytx forget --label reader=Zebulon --yes")
    assert places_of("Zebulon", str(library.data)) == []


def test_the_cancel_of_a_series_ends_its_turn_and_undoes_its_steps(library):
    library.submit("first", "turn", "successor", inner=[job_of("turn", "hold", "wait")])
    library.asleep("next")
    waiter = library.submit("waiter", "turn")
    assert library.client.cancel(key="first", series=True).outcome(WAIT_S).code == "E_CANCELLED"
    assert waiter.outcome(WAIT_S).committed
    assert calls == [("hold", "ann", 5), ("void", "ann", 5)]


def test_a_protected_child_outlasts_the_cancel_of_its_batch_until_it_is_resolved(library):
    library.submit("parent", "batch", inner=[job_of("pay", "wait")] * 2)
    library.asleep("child/0", "child/1")
    assert library.client.cancel_batch("all").answer(WAIT_S) == 0
    library.run("raytx resolve child/0 --reason refunded")
    library.wake("child/1")
    assert library.outcome("all").value == [1, {"E_CANCELLED": 1}]


def test_a_series_can_be_cancelled_after_its_batch_was_erased(library):
    library.submit("first", "batch", "successor", inner=[job_of("wait")])
    library.asleep("child/0", "next")
    library.wake("child/0")
    until(lambda: library.found(key="all/batch", state="committed"))
    assert "raytx_batch committed done" in library.run("raytx forget child/0 --yes")
    assert library.client.cancel(key="first", series=True).outcome(WAIT_S).code == "E_CANCELLED"


def test_an_action_on_the_key_of_an_open_batch_says_what_to_name_instead(library):
    library.submit("parent", "batch", inner=[job_of("wait")])
    library.asleep("child/0")
    problem = "'all' is the key of a batch"
    for action in "cancel", "retry", "redrive --yes", "forget --yes", "resolve --reason done":
        assert problem in library.run(f"raytx {action} all")
    with pytest.raises(DefiniteError, match=problem):
        library.client.cancel(key="all", series=True).outcome(WAIT_S)


def test_a_deploy_that_changes_a_held_key_is_refused_with_the_flows_line(library, monkeypatch):
    async def other_turn(tx, job) -> None:
        await turns.take(tx, "other")

    library.submit("holder", "turn", "wait")
    library.asleep("holder")
    monkeypatch.setitem(PARTS, "turn", other_turn)
    place = library.client.deployment.place
    [obstacle] = obstacles_of(place, app, definitions_of(app, APP, "new"))
    assert "a different request for turn" in obstacle.message
    assert "in other_turn" in obstacle.message
