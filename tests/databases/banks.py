"""Two banks in databases of their own, a card provider, and a flow that each test supplies."""

from contextlib import ExitStack
from typing import override

import psycopg
import pymysql
from pydantic import BaseModel

from databases.dialects import OnMysql, OnPostgres, on
from databases.dialects import new_database as new_database
from databases.dialects import sql as sql
from polling import WAIT_S
from raytx import (
    App,
    Call,
    DatabaseService,
    Flow,
    Operator,
    Refused,
    RetryPolicy,
    SerializableService,
    Service,
    State,
    Tx,
    connect,
)

SCHEMA = OnPostgres.SCHEMA
# With the default attempt timeout, a pause of one second would use up the only attempt.
ONCE = RetryPolicy(attempts_max=1, attempt_timeout_ms=WAIT_S * 1_000)


class Bank(DatabaseService):
    """Prepares its transactions even as an app's only database."""

    transaction_isolation = "READ COMMITTED"
    commits_last = False

    def __init__(self, name: str, url) -> None:
        self.name = name
        self.calls = 0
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


class MysqlBank(Bank):
    mysql_row_counts = "found"

    @override
    def transact_add(self, db: pymysql.Connection, request: tuple[int, int]) -> int | Refused:  # type: ignore[override]
        self.calls += 1
        cursor = db.cursor()
        cursor.execute("UPDATE accounts SET balance = balance + %s WHERE id = %s", request[::-1])
        cursor.execute("SELECT balance FROM accounts WHERE id = %s", request[:1])
        (left,) = cursor.fetchone()
        return left if left >= 0 else Refused("NO_FUNDS")

    @override
    def transact_run(self, db: pymysql.Connection, statements: list[str]) -> str:  # type: ignore[override]
        cursor = db.cursor()
        for statement in statements:
            cursor.execute(statement)
        return str(cursor.fetchone()[0]) if cursor.description else ""

    @override
    def query_run(self, db: pymysql.Connection, statement: str) -> str:  # type: ignore[override]
        return self.transact_run(db, [statement])


class Cards(Service):
    """Records its calls. `during` runs within each prepare."""

    name = "cards"

    def __init__(self) -> None:
        super().__init__()
        self.calls = []
        self.during = lambda: None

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
        self.server = server
        self.data = data
        self.settings = None
        self.resumes_sales = False
        # What to call once, after the next start.
        self.after_start = []
        self._client = None
        self.urls = [new_database(server), new_database(server)]
        self.dialect = on(server.url)
        kind = MysqlBank if isinstance(self.dialect, OnMysql) else Bank
        self.east = kind("east", self.urls[0])
        self.west = kind("west", self.urls[1])
        self.cards = Cards()
        self.points = Points()
        self.functions = {}
        self.deadline_ms = 100_000
        self.app_options = {}
        self.events = []
        self.flow_options = {}
        self.callback(self.stop)

    @property
    def app(self) -> App:
        async def run(tx: Tx, script: Script):
            return await self.functions[script.name](tx, *script.arguments)

        services = list(filter(None, [self.east, self.west, self.cards, self.points]))
        flow = Flow(
            name="run",
            input=Script,
            run=run,
            services=services,
            deadline_ms=self.deadline_ms,
            events=self.events,
            **self.flow_options,
        )
        return App(services=services, flows=[flow], **self.app_options)

    @property
    def client(self):
        if self._client is None:
            self._client = connect(self.data, app=self.app, settings=self.settings, in_process=True)
            if self.resumes_sales:
                Operator(self._client).resume_sales(who="me")
            while self.after_start:
                self.after_start.pop()()
        return self._client

    def stop(self) -> None:
        client = self._client
        self._client = None
        if client is not None:
            client.close()

    def submit(self, function, *arguments, **options):
        self.functions[function.__name__] = function
        return self.client.submit(
            "run", Script(name=function.__name__, arguments=arguments), **options
        )

    def run(self, function, *arguments, **options):
        return self.submit(function, *arguments, **options).applied().answer(WAIT_S)

    def balances(self, account: int = 0) -> list[int]:
        return [sql(url, f"SELECT balance FROM accounts WHERE id = {account}") for url in self.urls]

    def prepared(self) -> list[int]:
        return [len(on(url).prepared(url)) for url in self.urls]


async def transfer(tx: Tx, amount: int, account: int = 0) -> list[int]:
    return [
        await tx.step("west.add", (account, amount)),
        await tx.step("east.add", (account, -amount)),
    ]
