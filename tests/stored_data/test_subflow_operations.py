"""Versions, pins, cancels, redrives, erasures and restores of orders with subflows."""

import json
from datetime import timedelta

import pytest
from pydantic import BaseModel
from typer.testing import CliRunner

from polling import WAIT_S, until
from raytx import (
    Abort,
    App,
    Call,
    DefiniteError,
    Flow,
    Operator,
    Service,
    Subflow,
    TransactionQuery,
    Tx,
    connect,
)
from raytx.admin.redrive import UNDO_HAS_NOTIFIED
from raytx.cli.main import cli

# The text of each letter, by its idempotency key.
LETTERS = {}
HERS = TransactionQuery(labels={"guest": "ann"})


class Stay(BaseModel):
    is_refused: bool = False


class Room(BaseModel):
    number: int


class Suite(Room):
    cots: int


class Post(Service):
    name = "post"
    call_ms_max = 1_000

    async def perform_send(self, call: Call, text: str) -> None:
        LETTERS[call.idempotency_key] = text


post = Post()


@Flow.define(services=[])
async def reserve(tx: Tx, stay: Stay) -> Room:
    return Room(number=7)


@Flow.define(services=[], name="reserve", version=2)
async def reserve_suite(tx: Tx, stay: Stay) -> Suite:
    return Suite(number=8, cots=2)


@Flow.define(services=[post])
async def release(tx: Tx, room: Room) -> None:
    tx.after_commit(post.perform_send, str(room))


@Flow.define(services=[post], name="release", version=2)
async def release_suite(tx: Tx, suite: Suite) -> None:
    await release(tx, suite)


@Flow.define(services=[Subflow(do=reserve, undo=release), post], labels=lambda _: HERS.labels)
async def visit(tx: Tx, stay: Stay) -> None:
    await tx.step("reserve.prepare", stay)
    if stay.is_refused:
        raise Abort("FULL")
    await tx.sleep(timedelta(hours=1))


app = App(flows=[visit, reserve_suite, release_suite])


@pytest.fixture
def client(tmp_path):
    LETTERS.clear()
    with connect(tmp_path / "data", app=app, in_process=True) as found:
        yield found


def raytx(data, *words) -> str:
    return CliRunner().invoke(cli, [*map(str, words), "--data", str(data)]).stdout


def refused(client, key: str = "stay") -> None:
    client.start(visit, Stay(is_refused=True), key=key).answer(WAIT_S)
    until(lambda: client.transactions(TransactionQuery(state="open")).answer(WAIT_S), [])


@pytest.mark.parametrize(
    ("pinned", "letter"),
    [("", "number=8 cots=2"), ("release", "number=8 cots=2"), ("reserve", "number=7")],
)
def test_a_version_of_undo_gets_the_whole_value_of_do(client, pinned, letter):
    if pinned:
        Operator(client).pin(pinned, 1, who="ops", reason="a bad release")
    refused(client)
    assert list(LETTERS.values()) == [letter]


def test_a_pin_is_refused_if_no_version_could_undo_it(tmp_path):
    flows = [visit, reserve, reserve_suite, release_suite]
    with (
        connect(tmp_path, app=App(app.services, flows), in_process=True) as client,
        pytest.raises(DefiniteError, match=r"nothing could undo version 1 .* 'cots'"),
    ):
        Operator(client).pin("reserve", 1, who="ops", reason="a bad release")


def test_an_undo_that_ignores_a_field_is_reported(tmp_path):
    with connect(tmp_path, app=App(flows=[visit, reserve_suite]), in_process=True) as client:
        refused(client)
    logs = "".join(file.read_text() for file in (tmp_path / "logs").iterdir())
    assert "ignores the field 'cots'" in logs


def test_a_cancel_by_key_protects_an_aborted_order_and_one_by_label_counts_the_rest(client, caplog):
    operator = Operator(client)
    for key in ("withdrawn", "wanted"):
        refused(client, key)
    (cancelled,) = operator.cancel(TransactionQuery(key="withdrawn"), who="support")
    assert cancelled.done == "done"
    assert operator.cancel(HERS, who="support") == []
    assert "1 aborted transaction left out" in caplog.text
    results = operator.redrive(["withdrawn", "wanted"], who="ops")
    assert [result.done for result in results] == ["refused", "done"]


def test_a_redrive_says_that_an_undo_has_notified_the_customer(client):
    refused(client)
    for dry_run in (True, False):
        (result,) = Operator(client).redrive(["stay"], who="ops", dry_run=dry_run)
        assert result.code == ""
        assert result.message == UNDO_HAS_NOTIFIED


def test_an_erasure_covers_an_attempt_that_begins_after_its_selection(client):
    def redrive_once(*_):
        if len(LETTERS) == 1:
            Operator(client).redrive(["stay"], who="a colleague")
            refused(client)

    refused(client)
    results = Operator(client).forget(HERS, who="ops", progress=redrive_once, compact=False)
    assert [result.done for result in results] == ["done"] * 6
    assert client.transactions(HERS).answer(WAIT_S) == []


def test_reconcile_names_the_keys_of_an_undo_that_a_restore_has_lost(tmp_path):
    LETTERS.clear()
    data = tmp_path / "data"
    backup = tmp_path / "backup"
    with connect(data, app=app, in_process=True) as client:
        client.submit(visit, Stay(), key="stay").waiting().answer(WAIT_S)
        raytx(data, "backup", backup)
        client.cancel(key="stay").applied().answer(WAIT_S)
        (key,) = until(lambda: list(LETTERS))
    with connect(backup, app=app, in_process=True):
        (work,) = json.loads(raytx(backup, "reconcile", "--json"))["sleeping"]
        assert f"in reserve/undo.1: {key[:33]}*" in raytx(backup, "reconcile")
    found = [child for child, prefix in work["subflow_keys"].items() if key.startswith(prefix)]
    assert found == ["reserve/undo.1", "any other try"]
