"""The command simulates a workload, and its exit status says whether anything is worse."""

import pytest

from tests.comparison import run
from tests.comparison.figures import Figures
from tests.comparison.orders import (
    Action,
    Goal,
    Order,
    Verb,
    Workload,
    call,
    mail,
    pay,
    sleep,
    take,
)
from tests.comparison.rows import present_figures
from tests.comparison.shop import simulate
from tests.earlier_releases import PREVIOUS_VERSION

ROW = "sell-out, paid first"


def test_the_figures_are_those_of_the_orders():
    buyers = [Order(n, (pay(), take("seat"))) for n in range(7)]
    doomed = Order(0, (call(), sleep(3_200), Action(Verb.DECLINE)), goal=Goal.ABORT)
    letter = Order(8.2, (mail("ann"),), goal=Goal.MAIL)
    figures = simulate(Workload((*buyers, doomed, letter), clock_s=10))
    assert [int(at_s) for at_s in figures.commits_s] == [0, 1, 2, 3, 4, 8]
    assert figures[1:] == (9, 1, 3, "")


def test_a_run_that_the_simulator_rejects_has_no_figures():
    figures = simulate(Workload((Order(0, (take("seat"),)),), crashes=(1,)))
    assert figures.failure.startswith("never happened")
    assert figures._replace(failure="") == Figures()


@pytest.mark.parametrize(("further_commits", "status"), [((), 0), ((9,), 1)])
def test_the_command_fails_if_a_release_did_better(monkeypatch, capsys, further_commits, status):
    now = present_figures(ROW)
    best = now._replace(commits_s=now.commits_s + further_commits)
    recorded = {"older": {ROW: best}, PREVIOUS_VERSION: {ROW: now}}
    monkeypatch.setattr(run, "read_recording", lambda: recorded)
    assert run.main([ROW]) == status
    assert ("commits: 5, but 6 in older" in capsys.readouterr().out) == bool(status)


def test_the_command_fails_if_a_recording_differs_from_its_release(monkeypatch, capsys):
    now = present_figures(ROW)
    recorded = {PREVIOUS_VERSION: {ROW: now._replace(charges=99)}}
    monkeypatch.setattr(run, "read_recording", lambda: recorded)
    monkeypatch.setattr(run, "run_previous_release", lambda _: {ROW: now})
    assert run.main([ROW, "--rerun"]) == 1
    assert "use --record" in capsys.readouterr().out
