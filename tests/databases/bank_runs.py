"""Makes transfers between the banks of `mixed_banks` during faults, and checks their books."""

import json
import os
import random
import shutil
import signal
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import psycopg

from databases.dialects import OnMysql, new_database, on
from databases.mixed_banks import ACCOUNTS, OPENING, SCHEMA, Entry, Transfer
from integration.user_programs import run_raytx
from polling import until
from raytx.testing.postgres_server import PostgresServer
from signals import send_signal

TRANSFERS = int(os.environ.get("RAYTX_TRANSFERS", "150"))
CALLERS = 12
PATIENCE_S = 600


def order_of(number: int) -> Transfer:
    draw = random.Random(number)
    amount = 100 * OPENING if number % 10 == 0 else draw.randint(1, 90)
    first, second = draw.sample(["postgres", "mysql"], 2)
    entry = Entry(number=number, account=draw.randrange(ACCOUNTS), amount=amount)
    return Transfer(entry=entry, first=first, second=second)


def rows_of(url: str, query: str) -> list[tuple]:
    if url.startswith("mysql"):
        return sorted(map(tuple, OnMysql().rows(url, query)))
    with psycopg.connect(url) as db:
        return sorted(db.execute(query))


def books_of(bank: str, committed: list[Transfer]) -> list[list[tuple]]:
    """Return the entries and the balances that these transfers must have left."""
    signed = [(one.entry, 1 if one.first == bank else -1) for one in committed]
    entries = sorted((entry.number, entry.account, sign * entry.amount) for entry, sign in signed)
    sums = [sum(row[2] for row in entries if row[1] == account) for account in range(ACCOUNTS)]
    return [entries, [(account, OPENING + change) for account, change in enumerate(sums)]]


def pid_of(client, name: str) -> int | None:
    serving = (one for one in client.deployment.statuses() if one["state"] == "serving")
    return next((one["pid"] for one in serving if name in one["name"]), None)


def kill(client, name: str) -> None:
    with suppress(ProcessLookupError):
        send_signal(until(partial(pid_of, client, name)), signal.SIGKILL)


class BankRun(ExitStack):
    """Both servers, the app's code in `code`, and the outcome of each transfer so far."""

    def __init__(self, new_mysql, folder, monkeypatch):
        super().__init__()
        self.code = folder / "code"
        self.codes = {}
        self.code.mkdir()
        shutil.copy(Path(__file__).with_name("mixed_banks.py"), self.code)
        # Even a killed process loses what it has not written, so these servers keep their defaults.
        self.servers = {
            "postgres": self.enter_context(PostgresServer(max_prepared_transactions="16")),
            "mysql": self.enter_context(
                new_mysql(sync_binlog="1", innodb_flush_log_at_trx_commit="1")
            ),
        }
        self.urls = {name: new_database(server, SCHEMA) for name, server in self.servers.items()}
        for name, url in self.urls.items():
            monkeypatch.setenv(f"RAYTX_{name.upper()}_URL", url)

    def raytx(self, data, *words):
        return run_raytx(self.code, *words, "--data", data)

    def transfer_during(self, client, faults, cause):
        """Make all transfers, and call `cause` with each fault, at even intervals."""

        def place(number):
            order = order_of(number).model_dump()
            limit_ms = PATIENCE_S * 1_000
            handle = client.submit("transfer", order, key=str(number), deadline_ms=limit_ms)
            self.codes[number] = handle.applied().answer(PATIENCE_S).code

        with ThreadPoolExecutor(CALLERS) as callers:
            placed = callers.map(place, range(TRANSFERS))
            for at, fault in enumerate(faults, 1):
                due = at * TRANSFERS // (len(faults) + 2)
                until(lambda due=due: len(self.codes) >= due, timeout_s=PATIENCE_S)
                cause(fault)
            list(placed)

    def votes(self, bank):
        return on(self.urls[bank]).prepared(self.urls[bank])

    def wait_for_a_vote(self, bank):
        until(lambda: self.votes(bank) or len(self.codes) == TRANSFERS)

    def check(self, data, *remarks):
        committed = [order_of(number) for number, refusal in self.codes.items() if not refusal]
        for bank, url in self.urls.items():
            until(partial(self.votes, bank), [])
            found = [rows_of(url, f"SELECT * FROM {table}") for table in ("entries", "accounts")]
            assert found == books_of(bank, committed)
        assert json.loads("".join(self.raytx(data, "audit", "--json")))["ok"]
        version = self.servers["mysql"].sql("SELECT VERSION()")
        firsts = Counter(one.first for one in committed)
        print(version, Counter(self.codes.values()), firsts, *remarks)  # noqa: T201 - for a long run
        assert set(self.codes.values()) == {"", "NO_FUNDS"}
        assert len(committed) >= 0.85 * TRANSFERS
