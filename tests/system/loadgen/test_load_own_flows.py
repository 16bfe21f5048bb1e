"""`raytx load` on flows that wait for events or have bugs."""

import json

import pytest
from typer.testing import CliRunner

from polling import until
from raytx import TransactionQuery, connect
from raytx.cli.main import cli
from raytx.loadgen.clients.loop import Loop
from system.loadgen import namesake, plain_values, reviews, visits


@pytest.fixture
def load(tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr("raytx.loadgen.load.END_WAIT_S_MAX", 0.1)
    data = tmp_path / "data"

    def run(flow, *events, gives_up_on=None):
        def overdue(loop, _):
            until(lambda: len(client.transactions(gives_up_on).answer()) == 2)
            return list(loop._flights)

        if gives_up_on:
            monkeypatch.setattr(Loop, "_overdue", overdue)
        words = ["load", f"--data={data}", f"--workload={visits.__name__}:{flow}", "--orders=2"]
        done = CliRunner().invoke(cli, [*words, "--json", *(f"--event={text}" for text in events)])
        return done.exit_code, done.output if done.exit_code == 2 else json.loads(done.stdout)

    with connect(data, app=f"{visits.__name__}:app", in_process=True) as client:
        yield run


def test_every_kind_of_wait_gets_its_event(load):
    code, result = load("waiting", "admit=true", 'guest={"number": 3}', "leave")
    assert code == 0
    assert result["committed"] == 2
    code, result = load("waiting", "admit=false")
    assert code == 0
    assert result["aborted_by_code"] == {"TURNED_AWAY": 2}


def test_a_missing_event_is_named(load):
    _, result = load("waiting", gives_up_on=TransactionQuery(sleeping=True))
    assert "2 orders still sleep until the event admit arrives" in str(result["notes"])


@pytest.mark.parametrize(
    ("flow", "bugs", "gives_up_on"),
    [
        ("broken", {"E_FLOW_FAILED": 1}, None),
        ("broken_handler", {"E_SERVICE_UNAVAILABLE": 2}, None),
        ("broken_late", {"E_FLOW_FAILED": 2}, TransactionQuery(parked=True)),
    ],
)
def test_a_bug_fails_the_run_and_shows_its_line(load, flow, bugs, gives_up_on):
    code, result = load(flow, "admit", gives_up_on=gives_up_on)
    assert (code, result["ok"], result["bugs_by_code"]) == (1, False, bugs)
    assert all(word in result["notes"][0] for word in ("KeyError", "visits.py, line"))


def test_a_wrong_event_is_refused(load):
    for event, words in ("admt", "no event"), ("admit=[", "--event admit"), ("admit=7", "boolean"):
        code, output = load("waiting", event)
        assert (code, words in output) == (2, True), output


def test_an_app_with_the_shops_names_gets_a_report_on_its_children(tmp_path):
    words = ["load", f"--data={tmp_path}/data", f"--workload={namesake.__name__}:order", "--json"]
    with connect(tmp_path / "data", app=f"{namesake.__name__}:app", in_process=True):
        done = CliRunner().invoke(cli, [*words, "--orders=4"], catch_exceptions=False)
    assert done.exit_code == 0, done.output
    assert json.loads(done.stdout)["notes"][-2:] == [
        "children in flow pack: 2 aborted (ODD), 2 committed",
        "children in flow remind: 2 still asleep",
    ]


def test_a_service_whose_handlers_take_plain_values_is_replayed(tmp_path):
    workload = f"--workload={plain_values.__name__}:enter"
    words = ["load", f"--data={tmp_path}/data", workload, "--in-process", "--orders=4", "--json"]
    result = json.loads(CliRunner().invoke(cli, words, catch_exceptions=False).stdout)
    assert result["history"]["findings"] == {}
    assert result["history"]["counts"]["transitions_replayed"] == 4 * 2 + 2 * 5


def test_events_reach_the_flows_that_an_order_starts(tmp_path):
    words = ["load", f"--data={tmp_path}/data", f"--workload={reviews.__name__}:submit", "--json"]
    words += ["--in-process", "--orders=3", "--event=approval=true", "--event=receipt"]
    done = CliRunner().invoke(cli, words, catch_exceptions=False)
    assert done.exit_code == 0, done.output
    result = json.loads(done.stdout)
    assert result["notes"][-2:] == [
        f"children in flow {flow}: 3 committed" for flow in ("archive", "review")
    ]
    assert result["settings"]["events"] == ["approval=true", "receipt"]
