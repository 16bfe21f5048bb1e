"""A cancelled series ends in subflows too, and spares a renewal that a restore has lost."""

import re
from datetime import timedelta

import pytest
from pydantic import BaseModel
from typer.testing import CliRunner

from integration.magazine_app import asleep, cards, charged, codes_at_the_end, found, go, wake
from polling import WAIT_S, until
from raytx import Abort, App, Flow, Operator, StepError, Subflow, Tx, connect
from raytx.cli.main import cli
from skipped_calls import skip_lost_calls

CANCELLED = "E_CANCELLED"


class Period(BaseModel):
    number: int = 0
    # How `again` reaches the next renewal.
    route: str


async def run_renew(tx: Tx, period: Period) -> None:
    if period.number and period.route == "sleeping do":
        await tx.sleep(timedelta(days=1))
    if period.route.endswith("start"):
        await tx.step(cards.perform_charge, "fee")
    else:
        # A subflow cannot await a step that has no undo.
        tx.after_commit(cards.perform_charge, "fee")
    following = Period(number=period.number + 1, route=period.route)
    tx.start("again", following, key=f"again/{following.number}")


async def run_again(tx: Tx, period: Period) -> None:
    await tx.wait(go)
    match period.route:
        case "do" | "sleeping do":
            await tx.step(renewing.prepare, period)
        case "caught do":
            try:
                await tx.step(renewing.prepare, period)
            except StepError as error:
                raise Abort("OVER") from error
        case "undo":
            await tx.step(undoing.prepare, period)
            raise Abort("NO")
        case route:
            at = tx.now + timedelta(seconds=0.5) if route == "delayed start" else None
            tx.start(renew, period, key=f"renew/{period.number}", at=at)


async def run_nothing(tx: Tx, period: Period) -> Period:
    return period


renew = Flow(name="renew", input=Period, run=run_renew, services=[cards])
renewing = Subflow(do=renew, undo=None)
undoing = Subflow(do=Flow(name="nothing", input=Period, run=run_nothing, services=[]), undo=renew)
again = Flow(name="again", input=Period, run=run_again, services=[renewing, undoing], events=[go])
app = App(flows=[renew, again])


@pytest.fixture(autouse=True)
def forget_other_tests():
    charged.clear()


def connected(data):
    return connect(str(data), app=app, in_process=True)


def raytx(data, *arguments: str) -> str:
    done = CliRunner().invoke(cli, [*arguments, "--data", str(data)])
    assert done.exit_code == 0, done.output
    return done.output


def begin(client, route: str) -> None:
    client.submit("renew", Period(route=route), key="renew/0").outcome(WAIT_S)
    asleep(client, "again/1")
    # A restore would park its charge, if a backup found that unfinished.
    until(lambda: found(client, key="renew/0", state="open"), [])


def cancel(client):
    return client.cancel(key="renew/0", series=True).outcome(WAIT_S)


@pytest.mark.parametrize(("route", "code"), [("do", CANCELLED), ("caught do", "OVER")])
def test_a_subflow_does_not_run_the_flow_of_a_cancelled_series(tmp_path, route, code) -> None:
    with connected(tmp_path) as client:
        begin(client, route)
        cancel(client)
        wake(client, "again/1")
        until(lambda: not found(client, key="again/1", state="open"))
        assert charged == ["fee"]
        codes = codes_at_the_end(client)
        assert codes.pop("again/1") == code
        assert list(codes.values()) == [CANCELLED]


def test_a_cancel_reaches_a_subflow_that_has_begun(tmp_path) -> None:
    with connected(tmp_path) as client:
        begin(client, "sleeping do")
        wake(client, "again/1")
        until(lambda: found(client, flow="renew", sleeping=True))
        assert cancel(client).code == CANCELLED
        assert codes_at_the_end(client)["again/1"] == CANCELLED


def test_an_undo_runs_although_it_has_the_flow_of_a_cancelled_series(tmp_path) -> None:
    with connected(tmp_path) as client:
        begin(client, "undo")
        cancel(client)
        wake(client, "again/1")
        asleep(client, "again/2")
        until(lambda: charged, ["fee", "fee"])


@pytest.mark.parametrize("route", ["start", "delayed start", "do"])
@pytest.mark.parametrize("is_served", [True, False])
def test_after_a_restore_a_cancelled_renewal_commits_only_if_it_was_served(
    tmp_path, monkeypatch, route, is_served
) -> None:
    with connected(tmp_path / "lost") as client:
        begin(client, route)
        raytx(tmp_path / "lost", "backup", str(tmp_path / "restored"))
    with connected(tmp_path / "restored") as client:
        skip_lost_calls(monkeypatch)
        cancel(client)
        Operator(client).retry(["again/1"], who="ann", served=[])
        wake(client, "again/1")
        until(lambda: renewal(client, parked=True) or renewal(client, state="aborted"))
        assert [one.state for one in renewal(client)] == ["preparing"]
    with connected(tmp_path / "restored") as client:
        (parked,) = renewal(client, parked=True)
        served = ["charge"] if is_served else []
        Operator(client).retry([parked.transaction], who="ann", served=served)
        if is_served and route != "do":
            confirm_request(client, tmp_path / "restored", parked.transaction)
        until(lambda: not renewal(client, state="open"))
        assert [one.code for one in renewal(client)] == ["" if is_served else CANCELLED]
        assert len(charged) == (2 if is_served else 1)
        if is_served:
            assert_next_renewal_is_cancelled(client)


def confirm_request(client, data, transaction: str) -> None:
    """A lost run may have given the renewal another input, so raytx has its request compared."""
    step = until(lambda: re.search(r"charge@\w+", raytx(data, "show", transaction)))[0]
    Operator(client).retry([transaction], who="ann", served=[step])


def assert_next_renewal_is_cancelled(client) -> None:
    until(lambda: found(client, key="again/2", parked=True))
    Operator(client).retry(["again/2"], who="ann", served=[])
    wake(client, "again/2")
    (parked,) = until(lambda: renewal(client, parked=True))
    Operator(client).retry([parked.transaction], who="ann", served=[])
    assert CANCELLED in codes_at_the_end(client).values()
    assert len(charged) == 2


def renewal(client, **filters) -> list:
    return [one for one in found(client, flow="renew", **filters) if one.key != "renew/0"]
