"""After the cancel of a series, no descendant runs the series' flow again."""

import pytest
from typer.testing import CliRunner

from integration.magazine_app import (
    app,
    asleep,
    broken,
    charged,
    codes_at_the_end,
    found,
    other,
    refused,
    renew,
    wake,
)
from polling import WAIT_S, until
from raytx import Operator, Settings, connect
from raytx.cli.main import cli
from stored_data.erasing import on_sqlite

CANCELLED = "E_CANCELLED"
# Each of these is asleep in "asleep", and would then run "next".
SHAPES = {
    "another flow": renew("first", other("asleep", renew("next"), waits=True)),
    "a delayed start": renew("first", other("asleep", renew("next", delay_s=86_400), waits=True)),
    "flows before and after": renew(
        "first", other("a", renew("b", other("asleep", other("c", renew("next")), waits=True)))
    ),
    "then": renew("first", batch=[other("asleep", waits=True)], then=renew("next")),
    "a start of then": renew(
        "first", batch=[other("asleep", waits=True)], then=other("report", renew("next"))
    ),
    "a start of a child": renew("first", batch=[other("asleep", renew("next"), waits=True)]),
    "a later batch": renew("first", other("asleep", waits=True, batch=[renew("next")])),
    "an earlier subflow": renew(
        "first", subflows=[other("errand", other("asleep", renew("next"), waits=True))]
    ),
    "a later subflow": renew(
        "first", other("asleep", other("a", subflows=[other("errand", renew("next"))]), waits=True)
    ),
}


def connected(data):
    return connect(data, app=app, in_process=True, settings=Settings(shards=2))


@pytest.fixture(autouse=True)
def forget_other_tests():
    for kept in (charged, refused, broken):
        kept.clear()


@pytest.fixture
def client(data):
    with connected(data) as client:
        yield client


def begin(client, plan, *sleepers: str) -> None:
    client.start(plan.flow, plan, key=plan.key).answer(WAIT_S)
    asleep(client, *sleepers)


def cancel(client, key: str = "first"):
    return client.cancel(key=key, series=True).outcome(WAIT_S)


def raytx(data, *arguments: str, answer: str = "") -> str:
    done = CliRunner().invoke(cli, [*arguments, "--data", data], input=answer)
    assert done.exit_code == 0, done.output
    return done.output


@pytest.mark.parametrize("shape", SHAPES)
def test_a_cancel_outlasts_a_restart_and_spares_other_flows(data, shape) -> None:
    with connected(data) as client:
        begin(client, SHAPES[shape], "asleep")
        assert cancel(client).committed
    with connected(data) as client:
        wake(client, "asleep")
        assert codes_at_the_end(client) == {"next": CANCELLED}
        assert "asleep" in charged
        assert "next" not in charged
        assert "audit ok" in raytx(data, "audit")


@on_sqlite
def test_every_branch_ends_and_two_may_meet_at_one_key(client) -> None:
    branches = [other(key, renew("next"), waits=True) for key in "ab"]
    begin(client, renew("first", *branches, renew("c", waits=True)), *"abc")
    assert cancel(client).code == CANCELLED
    wake(client, *"ab")
    assert codes_at_the_end(client) == {"c": CANCELLED, "next": CANCELLED}


@on_sqlite
def test_a_cancel_spares_a_sibling_and_work_that_the_series_has_only_joined(client) -> None:
    shared = other("shared", renew("of all"), waits=True)
    begin(client, shared, "shared")
    members = [renew(key, shared, other(f"{key}/a", renew(f"{key}/b"), waits=True)) for key in "xy"]
    begin(client, renew("family", *members), "x/a", "y/a")
    cancel(client, "x")
    wake(client, "shared", "x/a", "y/a")
    assert codes_at_the_end(client) == {"x/b": CANCELLED}


@on_sqlite
def test_a_long_and_wide_series_takes_several_requests(client, monkeypatch) -> None:
    monkeypatch.setattr("raytx.orchestrator.transaction_log.cancelled_series.VISITED_MAX", 2)
    children = [other(key, renew(f"{key}/next"), waits=True) for key in "abcde"]
    begin(client, renew("first", other("1", renew("2", other("3", batch=children)))), *"abcde")
    cancel(client)
    wake(client, *"abcde")
    assert codes_at_the_end(client) == {f"{key}/next": CANCELLED for key in "abcde"}


def test_a_parked_descendant_keeps_the_cancel_through_a_restart(data) -> None:
    broken.add("parked")
    with connected(data) as client:
        begin(client, renew("first", other("parked", renew("next"))))
        until(lambda: found(client, key="parked", parked=True))
        cancel(client)
    broken.clear()
    with connected(data) as client:
        Operator(client).retry(["parked"], who="ann")
        assert codes_at_the_end(client) == {"next": CANCELLED}


@on_sqlite
def test_a_cancel_does_not_wait_for_a_start_that_cannot_be_delivered(client) -> None:
    Operator(client).pause(flow="other", who="ann", reason="stocktaking")
    begin(client, renew("first", other("a", renew("next"))))
    until(lambda: found(client, key="first", state="committing"))
    assert cancel(client).committed
    Operator(client).resume(flow="other", who="ann")
    assert codes_at_the_end(client) == {"next": CANCELLED}


@pytest.mark.parametrize(
    "order", ["abort redrive cancel", "abort cancel redrive", "cancel abort redrive"]
)
def test_a_redrive_of_another_flow_does_not_continue_the_series(client, order) -> None:
    begin(client, renew("first", other("a", renew("next"), waits=True)), "a")
    for action in order.split():
        if action == "abort":
            refused.add("a")
            wake(client, "a")
            assert codes_at_the_end(client) == {"a": "NO"}
            refused.clear()
        elif action == "redrive":
            (result,) = Operator(client).redrive(["a"], who="ann", include=["signalled"])
            assert result.done == "done"
        else:
            cancel(client)
    wake(client, "a")
    assert codes_at_the_end(client)["next"] == CANCELLED


@on_sqlite
def test_an_operator_can_continue_a_cancelled_series(client) -> None:
    begin(client, renew("first", other("a", renew("next", renew("last")), waits=True)), "a")
    cancel(client)
    wake(client, "a")
    codes_at_the_end(client)
    assert Operator(client).redrive(["next"], who="ann")[0].done == "refused"
    Operator(client).redrive(["next"], who="ann", include=["cancelled"])
    until(lambda: "last" in charged)


@on_sqlite
def test_a_cancel_finds_the_children_of_an_erased_batch(client, data) -> None:
    child = other("child", other("asleep", renew("next"), waits=True))
    begin(client, renew("first", batch=[other("erased"), child]), "asleep")
    until(lambda: found(client, key="first/all/batch", state="committed"))
    assert "raytx_batch" in raytx(data, "forget", "erased", "--yes")
    cancel(client)
    wake(client, "asleep")
    assert codes_at_the_end(client) == {"next": CANCELLED}


@on_sqlite
@pytest.mark.parametrize("selection", [["first"], ["--key", "first"]])
def test_the_command_reports_the_end_and_records_its_operator(client, data, selection) -> None:
    begin(client, renew("first", renew("b"), other("a", renew("next"), waits=True)), "a")
    until(lambda: "b" in charged)
    raytx(data, "cancel", *selection, "--series", "--dry-run")
    assert Operator(client).acts() == []
    raytx(data, "cancel", *selection, "--series", "--reason", "moved away", answer="y\n")
    assert "moved away" in raytx(data, "show", "a")
    wake(client, "a")
    assert codes_at_the_end(client) == {"next": CANCELLED}
