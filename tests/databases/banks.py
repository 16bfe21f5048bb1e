"""Two banks in databases of their own, a card provider, and a flow that each test supplies."""

from contextlib import ExitStack
from uuid import uuid4

import psycopg
from pydantic import BaseModel

from raytx import (
    App,
    Call,
    DatabaseService,
    Flow,
    Refused,
    RetryPolicy,
    SerializableService,
    Service,
    State,
    Tx,
    connect,
)

SCHEMA = """
CREATE TABLE accounts (id int PRIMARY KEY, balance int NOT NULL);
INSERT INTO accounts SELECT id, 100 FROM generate_series(0, 9) id;
CREATE TABLE entries (id serial PRIMARY KEY, account int REFERENCES accounts INITIALLY DEFERRED)"""
PATIENCE_S = 120
# With the default attempt timeout, a pause of one second would use up the only attempt.
ONCE = RetryPolicy(attempts_max=1, attempt_timeout_ms=PATIENCE_S * 1_000)


def sql(url: str, statement: str):
    """Run a statement, and return its first value."""
    with psycopg.connect(url, autocommit=True) as db:
        cursor = db.execute(statement)
        return (cursor.fetchone() or [None])[0] if cursor.description else None


def new_database(server, schema: str = SCHEMA) -> str:
    server.sql(f"CREATE DATABASE {(name := f'db_{uuid4().hex}')}")
    url = server.url.replace("/postgres?", f"/{name}?")
    sql(url, schema)
    return url


class Bank(DatabaseService):
    def __init__(self, name: str, url) -> None:
        self.name, self.calls = name, 0
        super().__init__(url)

    def transact_add(self, db: psycopg.Connection, request: tuple[int, int]) -> int | Refused:
        self.calls += 1
        update = "UPDATE accounts SET balance = balance + %s WHERE id = %s RETURNING balance"
        (left,) = db.execute(update, request[::-1]).fetchone()
        return left if left >= 0 else Refused("NO_FUNDS")

    def transact_run(self, db: psycopg.Connection, statements: list[str]) -> str:
        cursors = [db.execute(one) for one in statements]
        return str(cursors[-1].fetchone()[0]) if cursors[-1].description else ""

    def query_run(self, db: psycopg.Connection, statement: str) -> str:
        return self.transact_run(db, [statement])


class Cards(Service):
    """Records its calls. `during` runs within each prepare."""

    name = "cards"

    def __init__(self) -> None:
        super().__init__()
        self.calls, self.during = [], lambda: None

    async def prepare_charge(self, call: Call, request: str) -> str | Refused:
        self.calls.append(f"prepare {request}")
        self.during()
        return Refused("DECLINED") if request == "bad" else request

    async def commit_charge(self, call: Call, request: str, result: str) -> None:
        self.calls.append(f"commit {request}")

    async def rollback_charge(self, call: Call, request: str, result: str | None) -> None:
        self.calls.append(f"rollback {request}")


class Points(SerializableService):
    name = "points"

    def transact_earn(self, state: State, count: int) -> int:
        state["total"] = state.get("total", 0) + count
        return state["total"]

    def query_total(self, state: State, request: None) -> int:
        return state.get("total", 0)


class Script(BaseModel):
    name: str
    arguments: list[int] = []


class BanksRig(ExitStack):
    """Starts a deployment in this process at the first submit."""

    def __init__(self, server, data) -> None:
        super().__init__()
        self.server, self.data, self.settings, self._client = server, data, None, None
        self.urls = [new_database(server), new_database(server)]
        self.east, self.west = Bank("east", self.urls[0]), Bank("west", self.urls[1])
        self.cards, self.points, self.functions = Cards(), Points(), {}
        self.deadline_ms, self.app_options = 100_000, {}
        self.callback(self.stop)

    @property
    def app(self) -> App:
        async def run(tx: Tx, script: Script):
            return await self.functions[script.name](tx, *script.arguments)

        services = [self.east, self.west, self.cards, self.points]
        flow = Flow(
            name="run", input=Script, run=run, services=services, deadline_ms=self.deadline_ms
        )
        return App(services=services, sagas=[flow], **self.app_options)

    @property
    def client(self):
        if self._client is None:
            self._client = connect(self.data, app=self.app, settings=self.settings, in_process=True)
        return self._client

    def stop(self) -> None:
        client, self._client = self._client, None
        if client is not None:
            client.close()

    def submit(self, function, *arguments, **options):
        self.functions[function.__name__] = function
        return self.client.submit(
            "run", Script(name=function.__name__, arguments=arguments), **options
        )

    def run(self, function, *arguments, **options):
        return self.submit(function, *arguments, **options).applied().answer(PATIENCE_S)

    def balances(self, account: int = 0) -> list[int]:
        return [sql(url, f"SELECT balance FROM accounts WHERE id = {account}") for url in self.urls]

    def prepared(self) -> list[int]:
        query = "SELECT count(*) FROM pg_prepared_xacts WHERE database = current_database()"
        return [sql(url, query) for url in self.urls]


async def transfer(tx: Tx, amount: int, account: int = 0) -> list[int]:
    return [
        await tx.step("west.add", (account, amount)),
        await tx.step("east.add", (account, -amount)),
    ]
