"""A shop in its second year needs as many statements and tables as on its tenth day.

Run it by name, with -s to see the counts. `benchmarks.ageing` measures the times of the same shop.
"""

import math
import sqlite3
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

import psycopg
import pytest
from typer.testing import CliRunner

from polling import until
from raytx.cli.main import cli
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.engines import place_at
from tests.aged_shop import DAYS_PER_YEAR, AgedShop
from tests.story_output import say

YOUNG_DAYS = 10
# By then, the first renewals have woken and expired.
OLD_DAYS = 400
RATIO_MAX = 1.5
# The older shop has about 400 more sleepers. On PostgreSQL, their allowance includes dead rows,
# because autovacuum does not follow the shop's clock.
SQLITE_BYTES_PER_SLEEPER = 1_024
POSTGRES_BYTES_PER_SLEEPER = 4_096
SAMPLES = 20
COMMANDS = ["status", "list --limit 5", "list --code NEVER_SEEN"]


class Statements:
    """Counts the SQL statements of each thread, and those of each of the log's purges."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.by_thread: Counter[int] = Counter()
        self.of_purges: list[int] = []
        execute = psycopg.Cursor.execute
        connect = sqlite3.connect
        purge = LogStore.purge

        def counted_execute(*arguments, **options):
            self._count()
            return execute(*arguments, **options)

        def counted_connect(*arguments, **options):
            connection = connect(*arguments, **options)
            connection.set_trace_callback(self._count)
            return connection

        def counted_purge(*arguments):
            before = self.of_this_thread()
            forgotten = purge(*arguments)
            self.of_purges.append(self.of_this_thread() - before)
            return forgotten

        monkeypatch.setattr(psycopg.Cursor, "execute", counted_execute)
        monkeypatch.setattr(sqlite3, "connect", counted_connect)
        monkeypatch.setattr(LogStore, "purge", counted_purge)

    def of_this_thread(self) -> int:
        return self.by_thread[threading.get_ident()]

    def of_all_during(self, work: Callable[[], None]) -> int:
        before = sum(list(self.by_thread.values()))
        work()
        return sum(list(self.by_thread.values())) - before

    def _count(self, _text: str = "") -> None:
        self.by_thread[threading.get_ident()] += 1


def counts_of(shop: AgedShop) -> dict[str, int]:
    """Timers add statements at any moment, so the lowest of several counts is taken."""
    counts = {}
    with pytest.MonkeyPatch.context() as monkeypatch, shop.prepared():
        statements = Statements(monkeypatch)
        with shop.deployed():
            until(lambda: len(statements.of_purges) >= SAMPLES)
            counts["statements of an idle purge"] = min(statements.of_purges)
        with shop.deployed(purge_every_s=math.inf):
            orders = [statements.of_all_during(shop.order) for _ in range(SAMPLES)]
            counts["statements of an order"] = min(orders)
            shop.settle()
            for command in COMMANDS:
                before = statements.of_this_thread()
                done = CliRunner().invoke(cli, [*command.split(), "--data", shop.data])
                assert done.exit_code == 0, done.output
                counts[f"statements of {command}"] = statements.of_this_thread() - before
    counts["tables"] = shop.tables()
    counts["bytes"] = bytes_beside_sleepers(shop)
    say(f"day {shop.diary.day}: {counts}")
    return counts


def bytes_beside_sleepers(shop: AgedShop) -> int:
    with closing(place_at(shop.data).read_log()) as log:
        sleepers = log.value("SELECT count(*) FROM sleepers")
    allowance = POSTGRES_BYTES_PER_SLEEPER if shop.is_on_postgres else SQLITE_BYTES_PER_SLEEPER
    return shop.stored_bytes() - sleepers * allowance


@pytest.fixture(params=["sqlite", "postgres"])
def shop(request, postgres_installed) -> Iterator[AgedShop]:
    with TemporaryDirectory() as folder:
        # Under root, the server runs as another user.
        Path(folder).chmod(0o755)
        made = AgedShop(Path(folder), is_on_postgres=request.param == "postgres")
        with made.server:
            yield made


def test_no_count_grows_with_age(shop):
    shop.age_to(YOUNG_DAYS)
    young = counts_of(shop)
    shop.age_to(OLD_DAYS)
    old = counts_of(shop)
    assert min(young.values()) > 0
    assert {name: count for name, count in old.items() if count > RATIO_MAX * young[name]} == {}
    with shop.prepared(), shop.deployed():
        shop.check(OLD_DAYS + 1 - DAYS_PER_YEAR)
