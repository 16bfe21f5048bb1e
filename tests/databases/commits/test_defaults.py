"""A service that sets nothing is serializable, and commits on a server with default settings."""

import asyncio
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise

import psycopg
import pytest
from msgspec.structs import replace
from psycopg import Connection
from pydantic import BaseModel
from sqlalchemy import create_engine

from databases.banks import Points
from databases.dialects import new_database, sql
from polling import WAIT_S
from raytx import (
    App,
    Call,
    DatabaseService,
    DefiniteError,
    Flow,
    Refused,
    RetryPolicy,
    Service,
    Subflow,
    Turns,
    Tx,
    Web,
    WebService,
    connect,
)
from raytx.actors.runtime.databases.port import SpecialCase
from raytx.actors.runtime.databases.postgres.errors import diagnose
from raytx.application.app import needs_votes
from raytx.storage.engines import place_at
from raytx.testing import with_fakes
from raytx.testing.postgres_server import PostgresServer
from samples import sample

pytestmark = pytest.mark.gate_on_postgres

TABLES = """
CREATE TABLE purses (id int PRIMARY KEY, cents int NOT NULL);
INSERT INTO purses SELECT generate_series(0, 31), 3000;
ANALYZE purses"""
READ_COMMITTED = {"transaction_isolation": "READ COMMITTED"}
SERIALIZABLE = {"transaction_isolation": "SERIALIZABLE"}


class Debit(BaseModel):
    number: int
    purse: int = 0
    cents: int = 30


class Purses(DatabaseService):
    name = "purses"

    def __init__(self, url="", **attributes):
        vars(self).update(attributes)
        self.runs = []
        super().__init__(url)

    def transact_debit(self, db: Connection, debit: Debit) -> int | Refused:
        self.runs.append(debit.number)
        (cents,) = db.execute("SELECT cents FROM purses WHERE id = %s", [debit.purse]).fetchone()
        db.execute("SELECT pg_sleep(0.003)")
        if cents < debit.cents:
            return Refused("NO_FUNDS")
        db.execute("UPDATE purses SET cents = %s WHERE id = %s", [cents - debit.cents, debit.purse])
        return cents - debit.cents

    def prepare_withdraw(self, db: Connection, debit: Debit) -> int | Refused:
        return self.transact_debit(db, debit)

    def rollback_withdraw(self, db: Connection, debit: Debit, result: int) -> None:
        db.execute("UPDATE purses SET cents = cents + %s WHERE id = %s", [debit.cents, debit.purse])


class Cards(Service):
    name = "cards"

    def __init__(self):
        super().__init__()
        self.keys = set()

    async def prepare_charge(self, call: Call, debit: Debit) -> None:
        self.keys.add(call.idempotency_key)
        await asyncio.sleep(0)

    commit_charge = None

    async def rollback_charge(self, call: Call, debit: Debit, result: None) -> None: ...


async def pay(tx: Tx, debit: Debit) -> int:
    await tx.step("cards.charge", debit)
    return await tx.step("purses.debit", debit)


async def withdraw(tx: Tx, debit: Debit) -> int:
    once = RetryPolicy(attempts_max=1, attempt_timeout_ms=WAIT_S * 1_000)
    return await tx.step("purses.withdraw", debit, prepare_retry=once)


def app_of(*databases, run=pay):
    services = [*databases, Cards()]
    return App(
        flows=[
            Flow(name="pay", input=Debit, run=run, services=services, deadline_ms=WAIT_S * 1_000)
        ]
    )


@pytest.fixture(scope="module")
def default_server(postgres_installed):
    with PostgresServer(max_prepared_transactions="0", fsync="off") as started:
        yield started


@pytest.fixture
def url(default_server):
    return new_database(default_server, TABLES)


def order(client, debits):
    """Place the orders as 32 callers would, and return how many have ended with each code."""
    with ThreadPoolExecutor(32) as callers:
        outcomes = callers.map(lambda debit: client.submit("pay", debit).outcome(WAIT_S), debits)
        return Counter(outcome.code for outcome in outcomes)


@pytest.mark.parametrize("run", sample([pay], long=[pay, withdraw]))
def test_orders_on_one_row_lose_no_update_and_run_about_twice(url, tmp_path, run):
    purses = Purses(url)
    app = app_of(purses, run=run)
    with connect(tmp_path, app=app, in_process=True) as client:
        codes = order(client, [Debit(number=number) for number in range(110)])
    assert codes == {"": 100, "NO_FUNDS": 10}
    assert sql(url, "SELECT cents FROM purses WHERE id = 0") == 0
    assert 110 < len(purses.runs) <= 2.5 * 110
    assert len(app.by_service["cards"].keys) == (110 if run is pay else 0)


def test_orders_on_different_rows_of_a_small_table_do_not_conflict(url, tmp_path):
    purses = Purses(url)
    with connect(tmp_path, app=app_of(purses), in_process=True) as client:
        codes = order(client, [Debit(number=number, purse=number) for number in range(32)])
    assert codes == {"": 32}
    assert len(purses.runs) == 32


def test_the_feed_lists_the_changes_to_a_row_in_their_order(url, tmp_path):
    with connect(tmp_path, app=app_of(Purses(url)), in_process=True) as client:
        order(client, [Debit(number=number, cents=1) for number in range(64)])
        values = [change.value for change in client.changes(follow=False)]
    assert len(values) == 64
    assert all(later == earlier - 1 for earlier, later in pairwise(values))


@pytest.mark.parametrize(
    ("own", "others", "voters"),
    [
        ({}, [], []),
        ({"commits_last": False}, [], ["purses"]),
        ({}, [{"name": "more"}], ["purses", "more"]),
        ({}, [{"name": "more", "commits_last": True}], ["purses"]),
    ],
)
def test_only_a_single_database_commits_last_by_default(url, tmp_path, own, others, voters):
    app = app_of(*(Purses(url, **SERIALIZABLE, **one) for one in (own, *others)))
    assert [name for name in app.databases if needs_votes(app, name)] == voters
    if voters:
        with pytest.raises(DefiniteError, match="'purses' needs prepared transactions"):
            connect(tmp_path, app=app, in_process=True)


def test_each_app_has_its_own_default_for_a_shared_flow():
    alone = app_of(Purses())
    among_others = App(flows=alone.flows, extra_services=[Purses(name="more")])
    assert (alone.deciders, among_others.deciders) == ((("pay", "purses"),), ())
    assert with_fakes(alone, Cards()).deciders == alone.deciders


def test_a_service_with_an_engine_must_name_its_level():
    engine = create_engine("postgresql+psycopg://")
    with pytest.raises(DefiniteError, match=r"transaction_isolation must be set.*READ COMMITTED"):
        app_of(Purses(engine=engine))
    assert app_of(Purses(engine=engine, **READ_COMMITTED)).databases


class Site(WebService):
    name = "site"

    def transact_post(self, web: Web, number: int) -> None: ...


class Notes(DatabaseService):
    name = "notes"
    rollback_note = None

    def prepare_note(self, db: Connection, number: int) -> None: ...


@pytest.mark.parametrize(
    "other", [Purses(name="more", **READ_COMMITTED), Points(), Site()], ids=lambda one: one.name
)
def test_a_database_that_shares_a_flow_with_another_store_must_name_its_level(other):
    with pytest.raises(
        DefiniteError, match=rf"transaction_isolation .*'pay'.*'purses'.*'{other.name}'.*need locks"
    ):
        app_of(Purses(), other)
    for level in (READ_COMMITTED, SERIALIZABLE):
        assert app_of(Purses(**level), other).databases
    assert App(flows=app_of(Purses()).flows, extra_services=[other]).databases


def test_turns_direct_steps_and_subflows_are_no_stores_of_the_flow():
    async def earn(tx: Tx, debit: Debit) -> None: ...

    earning = Subflow(do=Flow(name="earn", input=Debit, run=earn, services=[Points()]), undo=None)
    assert set(app_of(Purses(), Turns(), Notes(), earning).databases) == {"purses", "notes"}


def test_the_flow_of_a_subflow_needs_the_level_too():
    async def earn(tx: Tx, debit: Debit) -> None: ...

    with pytest.raises(DefiniteError, match=r"transaction_isolation .*'earn'"):
        app_of(
            Subflow(
                do=Flow(name="earn", input=Debit, run=earn, services=[Purses(), Points()]),
                undo=None,
            )
        )


def deploy(data, *databases):
    connect(data, app=app_of(*databases), in_process=True).close()


def forget_terms(data):
    place = place_at(data)
    record = place.record()
    place.write_record(
        replace(record, definitions=replace(record.definitions, database_terms=None))
    )


def test_data_without_recorded_terms_needs_both_attributes(url, tmp_path):
    deploy(tmp_path, Purses(url))
    forget_terms(tmp_path)
    with pytest.raises(DefiniteError, match=r"(?s)transaction_isolation.*commits_last = False"):
        deploy(tmp_path, Purses(url))
    with pytest.raises(DefiniteError, match="must say how it commits"):
        deploy(tmp_path, Purses(url, **READ_COMMITTED))
    deploy(tmp_path, Purses(url, commits_last=True, **READ_COMMITTED))


def test_a_deploy_changes_neither_level_nor_protocol_through_a_default(server, tmp_path):
    url, other = (new_database(server, TABLES) for _ in range(2))
    deploy(tmp_path, Purses(url, **READ_COMMITTED))
    with pytest.raises(DefiniteError, match="has run at READ COMMITTED"):
        deploy(tmp_path, Purses(url))
    deploy(tmp_path, Purses(url, transaction_isolation="SERIALIZABLE"))
    deploy(tmp_path, Purses(url))
    more = Purses(other, name="more", **SERIALIZABLE)
    with pytest.raises(DefiniteError, match="'purses' would begin to use prepared transactions"):
        deploy(tmp_path, Purses(url, **SERIALIZABLE), more)
    deploy(tmp_path, Purses(url, commits_last=True, **SERIALIZABLE), more)


@pytest.mark.parametrize("has_terms", [True, False])
def test_a_renamed_service_does_not_change_its_level_through_a_default(url, tmp_path, has_terms):
    deploy(tmp_path, Purses(url, **READ_COMMITTED))
    if not has_terms:
        forget_terms(tmp_path)
    with pytest.raises(DefiniteError, match=r"'wallets'.*SERIALIZABLE"):
        deploy(tmp_path, Purses(url, name="wallets"))
    deploy(tmp_path, Purses(url, name="wallets", commits_last=True, **READ_COMMITTED))


def test_a_service_for_another_database_gets_the_defaults(default_server, url, tmp_path):
    deploy(tmp_path, Purses(url, **READ_COMMITTED))
    deploy(tmp_path, Purses(new_database(default_server, TABLES), name="wallets"))


def test_a_lack_of_predicate_locks_is_not_taken_for_one_of_prepared_transactions(
    postgres_installed,
):
    def failure(*statements):
        with psycopg.connect(url, autocommit=True) as db, pytest.raises(psycopg.Error) as raised:
            list(map(db.execute, statements))
        return diagnose(raised.value)

    limits = {"max_prepared_transactions": "1", "max_pred_locks_per_transaction": "10"}
    with PostgresServer(**limits, fsync="off") as server:
        url = new_database(
            server, TABLES + "; INSERT INTO purses SELECT generate_series(32, 9999), 0"
        )
        second_vote = failure(*(f"BEGIN; PREPARE TRANSACTION '{name}'" for name in "ab"))
        with psycopg.connect(url, autocommit=True) as slow:
            slow.execute("BEGIN ISOLATION LEVEL SERIALIZABLE; SELECT 1")
            read = "BEGIN ISOLATION LEVEL SERIALIZABLE; SELECT * FROM purses WHERE id = {}; COMMIT"
            reads = failure("SET enable_seqscan = off", *map(read.format, range(10_000)))
    assert second_vote.case is SpecialCase.NO_SLOT
    assert reads.case is None
    assert "max_pred_locks_per_transaction" in reads.text
