"""raytx notices a restore wherever there is evidence, and takes nothing else for one."""

import json
import shutil
import time
from contextlib import closing
from datetime import timedelta
from pathlib import Path

import psycopg
import pytest
from pydantic import BaseModel
from typer.testing import CliRunner

from needs import on_postgres
from polling import WAIT_S, until
from raytx import (
    Abort,
    App,
    Call,
    DatabaseService,
    Event,
    Flow,
    Operator,
    Service,
    TransactionQuery,
    Tx,
    connect,
)
from raytx.cli.main import cli
from raytx.storage import outside_marks
from raytx.storage.engines import place_at
from raytx.storage.tables import SupersededError
from raytx.testing.postgres_server import PostgresServer, url_of_all
from raytx.wire.runs import of_start


class Order(BaseModel):
    cents: int = 100


class InstantCards(Service):
    """Charges at once, refunds in its rollback, and replays the answer to a known key."""

    name = "cards"
    keys_kept_ms = timedelta(days=1)
    commit_charge = None

    def reset(self):
        self.charged = {}
        self.refunded = []
        self.is_regretted = False

    async def prepare_charge(self, call: Call, cents: int) -> bool:
        self.charged.setdefault(call.reference, cents)
        return self.is_regretted

    async def rollback_charge(self, call: Call, cents: int, result: bool | None) -> None:
        self.refunded.append(call.reference)


class Sales(DatabaseService):
    name = "sales"
    commits_last = True
    transaction_isolation = "READ COMMITTED"

    def transact_sell(self, db: psycopg.Connection, cents: int) -> None:
        db.execute("SELECT pg_current_xact_id()")


cards = InstantCards()
sales = Sales()
shipped = Event("shipped", bool)


@Flow.define(services=[cards])
async def buy(tx: Tx, order: Order) -> None:
    if await tx.step(cards.prepare_charge, order.cents):
        raise Abort("REGRETTED")


@Flow.define(services=[cards], events=[shipped])
async def ship(tx: Tx, order: Order) -> None:
    await tx.step(cards.prepare_charge, order.cents)
    await tx.wait(shipped, timeout=timedelta(days=2))


@Flow.define(services=[cards, sales], events=[shipped])
async def sell(tx: Tx, order: Order) -> None:
    await tx.step(cards.prepare_charge, order.cents)
    if order.cents > 100:
        await tx.wait(shipped, timeout=timedelta(days=2))
    await tx.step(sales.transact_sell, order.cents)


plain_app = App(flows=[buy, ship])
selling_app = App(flows=[sell])


@pytest.fixture
def home(tmp_path, monkeypatch):
    """Returns a function that moves the test to another machine."""
    cards.reset()

    def move_to(machine):
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / machine))

    move_to("first")
    return move_to


@pytest.fixture
def data(tmp_path, home):
    return tmp_path / "data"


def running(data, app="plain_app"):
    return connect(data, app=f"{__name__}:{app}", in_process=True)


def run(data, *keys, flow=buy, app="plain_app", is_held=False):
    with running(data, app) as client:
        assert Operator(client).resume_sales(who="ann") is is_held
        return [client.submit(flow, Order(), key=key).applied().answer(WAIT_S) for key in keys]


def copy(source, name):
    target = source.parent / name
    shutil.rmtree(target, ignore_errors=True)
    return shutil.copytree(source, target, symlinks=True)


def drop(data):
    if isinstance(data, Path):
        shutil.rmtree(data)
    else:
        place_at(data).unload()


def losses(data):
    return len(place_at(data).losses())


def raytx(*words, exit_code=0):
    done = CliRunner().invoke(cli, list(map(str, words)))
    assert done.exit_code == exit_code, done.output
    return done.stdout


@pytest.mark.parametrize("name", ["data", "elsewhere"])
def test_an_older_copy_holds_its_overdue_wait(data, monkeypatch, name):
    with running(data) as client:
        client.submit(ship, Order(), key="o1").waiting().answer(WAIT_S)
    backup = copy(data, "backup")
    with running(data) as client:
        client.signal(shipped, True, key="o1").answer(WAIT_S)
        assert client.lookup(key="o1").applied().answer(WAIT_S).committed
    restored = copy(backup, name)
    real_ns = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: real_ns() + 3 * 86_400 * 10**9)
    for _ in range(2):
        with running(restored):
            until(lambda: json.loads(raytx("reconcile", "--json", "--data", restored))["parked"])
    assert (losses(restored), cards.refunded) == (1, [])


def test_each_restore_of_the_same_copy_is_noticed(data):
    run(data, "o1")
    backup = copy(data, "backup")
    run(data, "o2")
    for key in "o3", "o4":
        run(copy(backup, "data"), key, is_held=True)
        assert losses(data) == 1


def test_a_staging_copy_does_not_make_the_original_look_restored(data):
    run(data, "o1")
    staging = copy(data, "staging")
    run(staging, "s1", "s2", "s3")
    run(data, "o2")
    moved = data.rename(data.parent / "moved")
    run(moved, "o3")
    run(staging, "s4")
    assert (losses(moved), losses(staging)) == (0, 0)


def test_a_move_to_postgresql_and_back_is_no_loss(data, postgres_url):
    run(data, "o1")
    raytx("copy", data, postgres_url)
    run(postgres_url, "o2")
    shutil.rmtree(data)
    raytx("copy", postgres_url, data)
    run(data, "o3")
    assert losses(data) == 0


@pytest.mark.parametrize("engine", ["sqlite", on_postgres("postgres")])
def test_new_data_at_an_old_location_is_no_loss_and_has_other_keys(data, engine, request):
    if engine == "postgres":
        data = request.getfixturevalue("postgres_url")
    run(data, "o1", "o2")
    drop(data)
    run(data, "o1")
    assert (losses(data), len(cards.charged)) == (0, 3)


def test_machines_that_take_turns_see_no_loss(data, home):
    for number, machine in enumerate(["first", "second", "first", "second"]):
        home(machine)
        run(data, f"o{number}")
    assert losses(data) == 0


@pytest.mark.usefixtures("home", "postgres_installed")
def test_a_failover_that_turns_out_to_be_lossless_raises_no_later_alarm():
    with PostgresServer(fsync="off") as primary, PostgresServer(empty=True) as standby:
        url = url_of_all(primary, standby)
        run(url, "o1")
        standby.follow(primary, synchronous=False)
        place = place_at(url)
        with closing(place.open_log(of_start(place.record().run))) as predecessor:
            standby.catch_up(primary)
            primary.stop()
            standby.promote()
            with running(url) as client:
                started = client.start(buy, Order(), key="o2")
                assert losses(url) == 1
                # Only the log's previous owner can tell that the standby had all commits.
                with pytest.raises(SupersededError):
                    predecessor.confirm()
                assert started.answer(WAIT_S)
        assert losses(url) == 0
        run(url, "o3")
        assert losses(url) == 0


@pytest.mark.parametrize("damage", ["no folder", "torn mark"])
def test_an_unusable_mark_is_no_obstacle(data, tmp_path, damage):
    run(data, "o1")
    marks = tmp_path / "first/raytx/marks"
    if damage == "torn mark":
        next(marks.iterdir()).write_bytes(b"\xff" * 5_000)
    else:
        shutil.rmtree(marks)
        marks.touch()
    assert (run(data, "o2")[0].committed, losses(data)) == (True, 0)


def test_only_the_newest_marks_are_kept(home, tmp_path, monkeypatch):
    monkeypatch.setattr(outside_marks, "MARKS_MAX", 4)
    for number in range(20):
        outside_marks.OutsideMark(f"d{number}", "here", outside_marks.LogProgress(0, 7)).close()
    assert len(list((tmp_path / "first/raytx/marks").iterdir())) <= 4
    assert outside_marks.marked_progress("d19", "here").last_record == 7


@pytest.mark.parametrize("lost", ["a wake", "a whole order", "nothing"])
def test_a_receipt_reveals_a_restore_on_another_machine(data, home, postgres, monkeypatch, lost):
    monkeypatch.setenv("RAYTX_SALES_URL", postgres.url)
    with running(data, "selling_app") as client:
        client.submit(sell, Order(cents=200), key="o1").waiting().answer(WAIT_S)
    backup = copy(data, "backup")
    # A crash may leave the stored number of the latest receipt behind.
    monkeypatch.setattr("raytx.actors.runtime.stored_state.store.Store.save_meta", lambda *_: None)
    with running(data, "selling_app") as client:
        if lost != "a whole order":
            client.signal(shipped, True, key="o1").answer(WAIT_S)
            assert client.lookup(key="o1").applied().answer(WAIT_S).committed
        if lost != "a wake":
            assert client.submit(sell, Order(), key="o2").applied().answer(WAIT_S).committed
    if lost != "nothing":
        copy(backup, "data")
    for machine in "second", "third":
        home(machine)
        run(data, app="selling_app", is_held=lost != "nothing" and machine == "second")
        assert losses(data) == (lost != "nothing")


@pytest.mark.parametrize("back", [False, True], ids=["to PostgreSQL", "to a directory"])
def test_a_rehearsed_move_holds_no_sales(data, postgres_url, back):
    source, target = (postgres_url, data) if back else (data, postgres_url)
    run(source, "monday")
    for number in range(2):
        raytx("copy", source, target)
        run(source, f"real-{number}")
        run(target, f"trial-{number}", "another trial")
        # The copy lacks an order of its source, which must not run a second time.
        with running(target) as client:
            client.submit(buy, Order(), key=f"real-{number}")
            until(lambda: client.transactions(TransactionQuery(parked=True)).answer(WAIT_S))
        drop(target)
    raytx("copy", "--move", source, target)
    run(target, "friday")
    assert losses(target) == 0


def test_a_second_copy_of_a_source_that_has_not_run_since_is_a_restore(data):
    run(data, "o1")
    moved = data.parent / "moved"
    for is_held in False, True:
        shutil.rmtree(moved, ignore_errors=True)
        raytx("copy", data, moved)
        run(moved, "o2", is_held=is_held)


def test_an_outdated_copy_whose_source_is_gone_holds_sales(data):
    run(data, "o1")
    spare = data.parent / "spare"
    raytx("copy", data, spare)
    run(data, "o2")
    shutil.rmtree(data)
    run(spare, is_held=True)


def test_new_data_beside_the_receipts_of_the_old_is_no_loss(data, postgres, monkeypatch):
    """That is what `raytx dev --fresh` and many test suites leave."""
    monkeypatch.setenv("RAYTX_SALES_URL", postgres.url)
    for _ in range(2):
        assert run(data, "o1", flow=sell, app="selling_app")[0].committed
        assert losses(data) == 0
        drop(data)
