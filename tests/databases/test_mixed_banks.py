"""Transfers cross PostgreSQL and MySQL on Ray, while raytx's processes and both servers are killed.

`RAYTX_TRANSFERS=1000 pytest -s tests/databases/test_mixed_banks.py` is a long run.
"""

import json
import os
import random
import signal
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import psycopg
import pytest

from databases.dialects import OnMysql, new_database, on
from databases.mixed_banks import ACCOUNTS, OPENING, SCHEMA, Entry, Transfer
from integration.user_programs import run
from polling import until
from raytx import connect
from raytx.testing.postgres_server import PostgresServer

TRANSFERS = int(os.environ.get("RAYTX_TRANSFERS", "150"))
VICTIMS = ("mysql", "service-mysql", "shard-0", "postgres", "worker", "log", "service-postgres")
CALLERS, PATIENCE_S = 12, 600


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


def kill(client, name: str) -> None:
    def pid() -> int | None:
        serving = (one for one in client.deployment.statuses() if one["state"] == "serving")
        return next((one["pid"] for one in serving if name in one["name"]), None)

    with suppress(ProcessLookupError):
        os.kill(until(pid), signal.SIGKILL)


@pytest.mark.slow
def test_the_books_are_exact_and_nothing_stays_prepared(
    new_mysql, postgres_installed, tmp_path, monkeypatch
):
    def raytx(*words):
        return run(code, "-m", "raytx.cli.main", *words, "--data", str(tmp_path / "data"))

    def place(number):
        order = order_of(number).model_dump()
        handle = client.submit("transfer", order, key=str(number), deadline_ms=PATIENCE_S * 1_000)
        codes[number] = handle.applied().answer(PATIENCE_S).code

    (code := tmp_path / "code").mkdir()
    (code / "mixed_banks.py").write_text(Path(__file__).with_name("mixed_banks.py").read_text())
    codes, votes_in_crashes = {}, Counter()
    with ExitStack() as stack:
        # Even a killed process loses what it has not written, so these servers keep their defaults.
        servers = {
            "postgres": stack.enter_context(PostgresServer(max_prepared_transactions="16")),
            "mysql": stack.enter_context(
                new_mysql(sync_binlog="1", innodb_flush_log_at_trx_commit="1")
            ),
        }
        urls = {name: new_database(server, SCHEMA) for name, server in servers.items()}
        for name, url in urls.items():
            monkeypatch.setenv(f"RAYTX_{name.upper()}_URL", url)
        stack.callback(raytx, "down")
        raytx("up", "--app", "mixed_banks:app", "--no-dashboard")
        client = stack.enter_context(connect(tmp_path / "data", start=False))
        victims = VICTIMS * max(TRANSFERS // 500, 1)
        with ThreadPoolExecutor(CALLERS) as callers:
            placed = callers.map(place, range(TRANSFERS))
            for at, name in enumerate(victims, 1):
                due = at * TRANSFERS // (len(victims) + 2)
                until(lambda due=due: len(codes) >= due, timeout_s=PATIENCE_S)
                if name not in servers:
                    kill(client, name)
                    continue
                url = urls[name]
                until(lambda url=url: on(url).prepared(url) or len(codes) == TRANSFERS)
                servers[name].stop()
                servers[name].start()
                votes_in_crashes[name] += len(on(url).prepared(url))
            list(placed)
        committed = [order_of(number) for number, refusal in codes.items() if not refusal]
        for bank, url in urls.items():
            until(lambda url=url: on(url).prepared(url), [])
            found = [rows_of(url, f"SELECT * FROM {table}") for table in ("entries", "accounts")]
            assert found == books_of(bank, committed)
        assert json.loads("".join(raytx("audit", "--json")))["ok"]
        version = servers["mysql"].sql("SELECT VERSION()")
    firsts = Counter(one.first for one in committed)
    print(version, Counter(codes.values()), firsts, victims, votes_in_crashes)  # noqa: T201 - for a long run
    assert set(codes.values()) == {"", "NO_FUNDS"}
    assert len(committed) >= 0.85 * TRANSFERS
