"""Django and SQLAlchemy code runs unchanged in a step."""

from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from typing import NamedTuple

import psycopg
import pytest
from django.db import (
    IntegrityError,
    close_old_connections,
    connections,
    models,
    router,
    transaction,
)
from django.db.models.signals import post_save
from django.utils.functional import lazy
from django.utils.safestring import mark_safe
from sqlalchemy import make_url, text
from sqlalchemy.orm import Session

from databases.banks import ONCE, sql, transfer
from databases.deciders import instead_of_first_commit, lose_answer, lose_commit
from databases.dialects import OnMysql, OnPostgres
from databases.django_banks import account_model, accounts, use_in_django
from polling import WAIT_S, until
from raytx import Abort, App, DatabaseService, DefiniteError, DjangoService, Refused, StepError
from raytx.actors.runtime.databases.postgres.connection import DatabaseConnection
from raytx.deploy.databases.own_databases import refuse_ignored_settings

pytestmark = pytest.mark.each_dialect


class DjangoBank(DjangoService):
    transaction_isolation = "READ COMMITTED"
    commits_last = False

    def __init__(self, name: str) -> None:
        self.name = self.alias = name
        self.also = lambda amount: None
        super().__init__()

    def transact_add(self, db, request: tuple[int, int]) -> int | Refused:
        with transaction.atomic(self.alias):
            account = accounts(self.alias).select_for_update().get(id=request[0])
            account.balance += request[1]
            account.save()
        self.also(request[1])
        return account.balance if account.balance >= 0 else Refused("NO_FUNDS")

    def query_balance(self, db, account: int) -> int:
        return accounts(self.alias).get(id=account).balance


@pytest.fixture
def shop(rig, monkeypatch):
    use_in_django(rig, monkeypatch)
    rig.east = DjangoBank("east")
    rig.west = DjangoBank("west")
    return rig


def test_two_aliases_commit_together_under_contention(shop):
    handles = [shop.submit(transfer, 15).applied() for _ in range(8)]
    assert sorted(one.answer(WAIT_S).code for one in handles) == [""] * 6 + ["NO_FUNDS"] * 2
    assert shop.balances() == [10, 190]
    assert shop.client.query(shop.east.query_balance, 0).answer() == 10


def test_on_commit_runs_after_the_commit_and_only_for_the_steps_that_stay(shop):
    seen = []

    def register(amount):
        transaction.on_commit(lambda: 1 / 0, "east")
        transaction.on_commit(lambda: seen.append((amount, accounts().get(id=0).balance)), "east")
        with suppress(ValueError), transaction.atomic("east"):
            transaction.on_commit(seen.clear, "east")
            raise ValueError

    async def order(tx, last):
        await tx.step("east.add", (0, 1))
        with suppress(StepError):
            async with tx.attempt():
                await tx.step("east.add", (0, 20))
                await tx.step("east.add", (0, -500))
        await tx.step("east.add", (0, last))

    shop.east.also = register
    assert [shop.run(order, last).code for last in (-500, 2)] == ["NO_FUNDS", ""]
    assert seen == [(1, 103), (2, 103)]


@pytest.mark.parametrize(("harm", "run"), [(lose_answer, 1), (lose_commit, 2)])
def test_on_commit_runs_once_for_the_run_that_has_committed_last(shop, harm, run):
    def register(_):
        number = next(runs)
        transaction.on_commit(lambda: seen.append((number, accounts().get(id=0).balance)), "east")

    seen = []
    runs = count(1)
    shop.east.commits_last = True
    shop.east.also = register
    with instead_of_first_commit(harm):
        assert shop.run(transfer, 10).committed
    until(lambda: seen)
    shop.stop()
    assert seen == [(run, 90)]
    assert shop.balances() == [90, 110]


@pytest.mark.postgres_only
def test_a_callback_that_waits_for_a_prepared_row_does_not_block_that_commit(shop, monkeypatch):
    finish = DatabaseConnection.finish
    failed = set()

    def finish_when_up(connection, vote, *, commits):
        if len(failed) < 2:
            failed.add(vote)
            raise psycopg.OperationalError("the server is restarting")
        return finish(connection, vote, commits=commits)

    def credit(account):
        connections["east"].cursor().execute("SET lock_timeout = '60s'")
        accounts().filter(id=account).update(balance=models.F("balance") + 10)

    async def order(tx, account):
        await tx.step("east.add", (account, account))

    monkeypatch.setattr(DatabaseConnection, "finish", finish_when_up)
    shop.east.also = lambda own: transaction.on_commit(lambda: credit(1 - own), "east")
    handles = [shop.submit(order, account).applied() for account in (0, 1)]
    assert all(one.answer(WAIT_S).committed for one in handles)
    until(lambda: sql(shop.urls[0], "SELECT sum(balance) FROM accounts") == 1_021)


def test_a_failing_callback_stops_only_the_later_ones_of_its_block(shop):
    seen = []

    def register(_):
        for robust in (False, True):
            with transaction.atomic("east"):
                with transaction.atomic("east"):
                    transaction.on_commit(lambda: 1 / 0, "east", robust)
                transaction.on_commit(lambda robust=robust: seen.append(robust), "east")

    shop.east.also = register
    assert shop.run(transfer, 1).code == ""
    assert seen == [True]


def test_a_url_must_be_for_the_engine_of_the_alias(shop):
    shop.east.url = ({OnPostgres.NOWHERE, OnMysql.NOWHERE} - {shop.dialect.NOWHERE}).pop()
    with pytest.raises(DefiniteError, match="another kind of database"):
        shop.run(transfer, 1)


def test_signals_and_inner_blocks_belong_to_the_step(shop):
    def count_save(using, **_):
        close_old_connections()
        with suppress(IntegrityError), transaction.atomic(using):
            accounts(using).create(id=0, balance=0)
        accounts(using).filter(id=1).update(balance=models.F("balance") + 1)

    post_save.connect(count_save, account_model())
    shop.callback(post_save.disconnect, count_save, account_model())
    assert [shop.run(transfer, amount).code for amount in (500, 5)] == ["NO_FUNDS", ""]
    assert shop.balances(1) == [101, 101]


class LazyBank(DjangoBank):
    def transact_reset(self, db, balance: int) -> dict[str, list[int]]:
        accounts().update(balance=balance)
        balances = accounts().values_list("balance", flat=True)
        return {"query": balances[:1], "iterator": balances[:1].iterator()}


def test_a_returned_queryset_sees_the_changes_of_its_step(shop):
    async def order(tx):
        return await tx.step("east.reset", 5, prepare_retry=ONCE)

    shop.east = LazyBank("east")
    assert shop.run(order).value == {"query": [5], "iterator": [5]}


def swallow_error():
    with suppress(IntegrityError):
        accounts().create(id=0, balance=0)


@pytest.mark.parametrize(
    ("misuse", "words"),
    [
        (lambda: accounts("west").update(balance=0), "only the database alias 'east'"),
        (transaction.atomic("east")(transaction.atomic("east", durable=True)(list)), "durable"),
        (lambda: transaction.commit("east"), "forbidden"),
        (lambda: transaction.set_rollback(True, "east"), "return Refused"),
        (swallow_error, "caught a database error"),
        (lambda: accounts().create(id=31337, balance=None), "null"),
    ],
)
def test_a_misuse_of_django_fails_its_step_and_changes_nothing(shop, caplog, misuse, words):
    async def order(tx):
        await tx.step("east.add", (0, 1), prepare_retry=ONCE)

    shop.east.also = lambda _: misuse()
    message = shop.run(order).message
    assert words in message
    assert "Failing row" not in message + caplog.text
    assert shop.balances() == [100, 100]


def test_a_router_that_reads_from_a_replica_is_named_and_its_remedy_works(shop, monkeypatch):
    class ReplicaRouter:
        is_fixed = False

        def db_for_read(self, model, **_):
            return "east" if self.is_fixed and connections["east"].in_atomic_block else "west"

    async def order(tx):
        await tx.step("east.add", (0, 1), prepare_retry=ONCE)

    monkeypatch.setitem(vars(router), "routers", [ReplicaRouter()])
    shop.east.also = lambda _: account_model().objects.count()
    message = shop.run(order).message
    assert "ReplicaRouter sends reads to a replica" in message
    assert "connections['east'].in_atomic_block" in message
    ReplicaRouter.is_fixed = True
    assert shop.run(order).committed


def test_an_unknown_alias_is_refused_at_the_start(shop):
    shop.east.alias = "eats"
    with pytest.raises(DefiniteError, match="choose one of default, east, west"):
        shop.run(transfer, 1)


@pytest.mark.postgres_only
def test_a_django_handler_cannot_ask_for_sqlalchemy():
    class MixedBank(DjangoBank):
        def transact_reset(self, db: Session, balance: int) -> int:
            return accounts().update(balance=balance)

    with pytest.raises(DefiniteError, match="transact_reset cannot receive a Session"):
        MixedBank("east")


class Pair(NamedTuple):
    balances: list[int]


@dataclass(frozen=True)
class Page:
    balances: list[int]


class NestingBank(DjangoBank):
    def transact_reset(self, db, balance: int) -> tuple[Pair, Page, dict[str, list[int]]]:
        accounts().update(balance=balance)
        balances = accounts().values_list("balance", flat=True)
        return Pair(balances[:1]), Page(balances[:1]), defaultdict(list, ann=balances[:1])


def test_a_queryset_inside_any_container_sees_the_changes_of_its_step(shop):
    async def order(tx):
        pair, page, by_owner = await tx.step(shop.east.transact_reset, 5, prepare_retry=ONCE)
        return [pair.balances, page.balances, by_owner["ann"]]

    shop.east = NestingBank("east")
    assert shop.run(order).value == [[5], [5], [5]]


@pytest.mark.parametrize("make_text", [lazy(str, str), mark_safe])
def test_a_message_may_be_a_translated_or_safe_text(shop, make_text):
    class PoliteBank(DjangoBank):
        def transact_refuse(self, db, request: int) -> int | Refused:
            return Refused("CLOSED", make_text("sorry"))

    async def order(tx):
        try:
            await tx.step("east.refuse", 0, prepare_retry=ONCE)
        except StepError as error:
            raise Abort(error.code, make_text(f"so {error.message}")) from None

    shop.east = PoliteBank("east")
    outcome = shop.run(order)
    assert outcome.code == "CLOSED"
    assert outcome.message == "so sorry"


class AlchemyBank(DatabaseService):
    name = "east"
    transaction_isolation = "READ COMMITTED"
    commits_last = False

    def transact_add(self, db: Session, request: tuple[int, int]) -> int | Refused:
        db.execute(text("DELETE FROM accounts"))
        with Session(db.get_bind().engine) as second:
            second.execute(text("SELECT 1"))
            db.rollback()
        update = text("UPDATE accounts SET balance = balance + :n WHERE id = 0 RETURNING balance")
        left = db.scalar(update, {"n": request[1]})
        db.commit()
        return left if left >= 0 else Refused("NO_FUNDS")


@pytest.mark.postgres_only
def test_the_commits_and_rollbacks_of_sqlalchemy_stay_within_their_step(rig):
    async def order(tx):
        for amount in (-500, 1, -500, 2, 4):
            with suppress(StepError):
                await tx.step("east.add", (0, amount), prepare_retry=ONCE)

    rig.east = AlchemyBank(make_url(rig.urls[0]).set(drivername="postgresql+psycopg"))
    rig.run(order)
    assert sql(rig.urls[0], "SELECT sum(balance) FROM accounts") == 1_007


@pytest.mark.postgres_only
def test_a_url_keeps_the_server_settings_of_the_alias_unless_it_has_its_own(shop):
    def note(*_):
        names = ("search_path", "app.region", "work_mem", "transaction_isolation")
        with connections["east"].cursor() as cursor:
            cursor.execute(f"SELECT {', '.join(['current_setting(%s)'] * 4)}", names)
            seen.append(cursor.fetchone())

    sql(shop.urls[0], "CREATE SCHEMA shop; ALTER TABLE accounts SET SCHEMA shop")
    connections.settings["east"]["OPTIONS"]["options"] = (
        r"-c search_path=shop -capp.region=far\ south --work-mem=7MB -c statement_timeout=5s "
        "-c default_transaction_isolation=serializable"
    )
    shop.east.url = f"{shop.urls[0]}&options=-cwork_mem%3D9MB"
    seen = []

    def note_now_and_on_commit(_):
        note()
        transaction.on_commit(note, "east")

    shop.east.also = note_now_and_on_commit
    shop.app_options = {"allow": ["east.ignored_setting"]}
    assert [shop.run(transfer, 1).code for _ in range(2)] == ["", ""]
    # A step has the service's level, and a callback has that of the alias.
    levels = ("read committed", "serializable") * 2
    assert seen == [("shop", "far south", "9MB", level) for level in levels]
    assert shop.client.query(shop.east.query_balance, 0).answer() == 98
    assert sql(shop.urls[0], "SELECT count(*) FROM public.raytx_receipts") == 2
    with pytest.raises(DefiniteError, match="replaces the alias's `statement_timeout`"):
        refuse_ignored_settings(App([shop.east], []))
    shop.east.statement_timeout_ms = 5_000
    refuse_ignored_settings(App([shop.east], []))


@pytest.mark.postgres_only
def test_a_setting_of_the_alias_that_the_urls_user_may_not_make_must_be_allowed(shop):
    sql(shop.urls[0], "CREATE ROLE teller LOGIN; GRANT ALL ON SCHEMA public TO teller")
    sql(shop.urls[0], "GRANT ALL ON accounts TO teller")
    connections.settings["east"]["OPTIONS"]["options"] = "-c lc_messages=C -c role=postgres"
    shop.east.url = shop.urls[0].replace("//postgres@", "//teller@")
    shop.app_options = {"allow": ["east.ignored_setting"]}
    assert shop.run(transfer, 1).message == ""
    with pytest.raises(
        DefiniteError, match=r"alias's `lc_messages`.*cannot set the alias's `role`"
    ):
        refuse_ignored_settings(App([shop.east], []))
