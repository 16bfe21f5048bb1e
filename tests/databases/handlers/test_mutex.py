"""The tasks of a handler run one by one, and one without the mutex never ignores a lock."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, async_sessionmaker

from databases.banks import sql
from databases.stacks import AsyncOrm, Note, new_engine, service_on
from raytx.actors.runtime.databases.protocol.jobs import FailureCause
from raytx.lending.concurrency import mutex

pytestmark = pytest.mark.gate_on_postgres

LOCK = text("SELECT balance FROM purses FOR UPDATE")
UPDATE = text("UPDATE purses SET balance = :new")


class Shop(AsyncOrm):
    async def transact_work(self, db: AsyncSession, request: int) -> None:
        self.found = await self.work(db)

    async def debit(self, amount, meanwhile=None):
        async with self.sessions.begin() as session:
            balance = await session.scalar(LOCK)
            await (meanwhile or asyncio.sleep(0))
            await session.execute(UPDATE, {"new": balance - amount})

    async def add(self, name):
        async with self.sessions.begin() as session:
            session.add(Note(name=name))


@pytest.fixture
def shop(url, steps_of):
    sql(url, "CREATE TABLE purses AS SELECT 100 AS balance")
    (shop := Shop()).engine = new_engine(url, "asyncpg")
    shop.sessions = async_sessionmaker(AsyncEngine(shop.engine))
    shop.steps = steps_of(shop)
    return shop


async def in_group(work):
    async with asyncio.TaskGroup() as group:
        group.create_task(work)


async def as_completed(work):
    for one in asyncio.as_completed([work]):
        await one


WAYS_TO_WAIT = {
    "task": asyncio.create_task,
    "gather": asyncio.gather,
    "shield": asyncio.shield,
    "wait": lambda work: asyncio.wait([asyncio.create_task(work)]),
    "wait_for": lambda work: asyncio.wait_for(asyncio.gather(work), 600),
    "group": in_group,
    "as_completed": as_completed,
}


def test_a_task_runs_inside_the_transaction_of_a_parent_that_waits_for_it(shop):
    async def work(db):
        await db.execute(LOCK)
        for name, wait in WAYS_TO_WAIT.items():
            await wait(shop.add(name))

    shop.steps.run(work)
    assert shop.steps.commit() == sorted(WAYS_TO_WAIT)


def test_a_task_beside_its_parent_respects_the_parents_lock(shop, url):
    async def start(group):
        group.create_task(shop.debit(20))
        await asyncio.sleep(0.05)

    async def work(_):
        async with asyncio.TaskGroup() as group:
            await shop.debit(10, start(group))

    shop.steps.run(work)
    shop.steps.commit()
    assert sql(url, "TABLE purses") == 70


@pytest.mark.parametrize("locks", [False, True])
def test_tasks_that_wait_for_each_other_go_on_unless_one_holds_a_lock(shop, monkeypatch, locks):
    async def produce(queue):
        async with shop.sessions() as session:
            rows = await session.stream(LOCK if locks else text("TABLE purses"))
            for name in "abc":
                await queue.put(name)
            await rows.all()

    async def consume(queue):
        for _ in range(3):
            await shop.add(await queue.get())

    async def work(_):
        async with asyncio.TaskGroup() as group:
            queue = asyncio.Queue(1)
            group.create_task(produce(queue))
            group.create_task(consume(queue))

    for limit in ("IDLE_S_MAX", "LOCKED_IDLE_S_MAX"):
        monkeypatch.setattr(mutex, limit, getattr(mutex, limit) / 20)
    answer = shop.steps.attempt(work)
    assert shop.steps.commit() == ([] if locks else ["a", "b", "c"])
    if locks:
        assert answer.cause is FailureCause.MISFIT
        assert "cannot get its turn" in answer.message
        assert "test_mutex.py, line" in answer.message


def test_a_task_that_the_handler_does_not_await_joins_or_fails_the_step(shop, monkeypatch):
    async def start(work):
        shop.task = asyncio.create_task(work)

    async def never_end():
        await shop.add("lost")
        await asyncio.Event().wait()

    async def wait_for_the_write(_):
        await start(never_end())
        async with shop.sessions() as session:
            while not await session.get(Note, "lost"):
                await session.rollback()

    monkeypatch.setattr(mutex, "STRAGGLER_S_MAX", 600)
    shop.steps.run(lambda _: start(shop.add("a")))
    monkeypatch.setattr(mutex, "STRAGGLER_S_MAX", 0)
    failure = shop.steps.attempt(wait_for_the_write)
    shop.task.get_loop().call_soon_threadsafe(shop.task.cancel)
    assert "await that task" in failure.message
    assert "in never_end" in failure.message
    assert shop.steps.commit() == ["a"]


def test_readers_that_call_a_provider_do_not_wait_for_each_other_for_long(shop, monkeypatch):
    waiting = set()
    most = []

    async def quote(name):
        async with shop.sessions.begin() as session:
            await session.execute(text("TABLE purses"))
            waiting.add(name)
            most.append(len(waiting))
            await asyncio.sleep(0.15)
            waiting.remove(name)
            session.add(Note(name=name))

    monkeypatch.setattr(mutex, "IDLE_S_MAX", 0.25)
    shop.steps.run(lambda _: asyncio.gather(*map(quote, "abcdefgh")))
    assert shop.steps.commit() == list("abcdefgh")
    assert max(most) > 1


@pytest.mark.parametrize("waits", [False, True])
def test_a_thread_respects_the_lock_of_a_handler_that_does_not_wait_for_it(url, steps_of, waits):
    def debit(amount, meanwhile=lambda: None):
        with engine.begin() as connection:
            balance = connection.scalar(LOCK)
            meanwhile()
            connection.execute(UPDATE, {"new": balance - amount})

    def add():
        with engine.begin() as connection:
            connection.execute(text("INSERT INTO notes VALUES ('a')"))

    def work(_):
        def start():
            pool.submit(copy_context().run, debit, 20)
            time.sleep(0.1)

        with ThreadPoolExecutor() as pool:
            debit(10, (lambda: pool.submit(copy_context().run, add).result()) if waits else start)

    sql(url, "CREATE TABLE purses AS SELECT 100 AS balance")
    engine = new_engine(url, "psycopg")
    steps = steps_of(service_on(engine))
    steps.run(work)
    assert (steps.commit(), sql(url, "TABLE purses")) == ((["a"], 90) if waits else ([], 70))


def test_a_background_task_that_delays_its_step_is_reported(shop, monkeypatch):
    async def notify():
        await asyncio.Event().wait()

    async def work(_):
        shop.task = asyncio.create_task(notify())
        await shop.add("a")

    monkeypatch.setattr(mutex, "STRAGGLER_S_MAX", 0)
    shop.steps.run(work)
    shop.task.get_loop().call_soon_threadsafe(shop.task.cancel)
    assert shop.steps.commit() == ["a"]
    assert "in notify" in shop.steps.shared.warnings[0]
