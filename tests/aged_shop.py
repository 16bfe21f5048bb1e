"""Runs the shop of `ageing_app.py` in this process, on a clock that skips from day to day.

As a program, this file runs a `raytx` command on a shop's clock:
`python -P tests/aged_shop.py AHEAD_NS status`.
"""

import importlib
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final, Self, override
from unittest.mock import patch

import msgspec

from raytx import Client, connect
from raytx.cli.main import main
from raytx.orchestrator.transaction_log import actor as log_actor
from raytx.storage.engines import place_at
from raytx.testing.postgres_server import FOR_SERVICES, PostgresServer

DAY_NS: Final = 86_400 * 10**9
DAYS_PER_MONTH: Final = 30
DAYS_PER_YEAR: Final = 365
ABANDON_EVERY_DAYS: Final = 3
RENT_EVERY_DAYS: Final = 10
PATIENCE_S: Final = 300.0
# A day passes in a fraction of a second, so the log must purge much more often than usual.
PURGE_EVERY_S: Final = 0.2
_MODULE: Final = "ageing_app"
_TABLES: Final = "SELECT count(*) FROM pg_tables WHERE schemaname = 'raytx'"
_BYTES: Final = (
    "SELECT sum(pg_total_relation_size(oid))::bigint FROM pg_class "
    "WHERE relnamespace = 'raytx'::regnamespace AND relkind = 'r'"
)


class MovedClock:
    """Puts this process's wall clock, and its time since boot, ahead by `ahead_ns`."""

    def __init__(self, ahead_ns: int) -> None:
        self.ahead_ns = ahead_ns

    @contextmanager
    def installed(self) -> Iterator[None]:
        wall_ns = time.time_ns
        clock_ns = time.clock_gettime_ns

        def moved_ns(clock: int) -> int:
            if clock == time.CLOCK_BOOTTIME:
                return clock_ns(clock) + self.ahead_ns
            return clock_ns(clock)

        with (
            patch("time.time_ns", lambda: wall_ns() + self.ahead_ns),
            patch("time.time", lambda: time.time_ns() / 1e9),
            patch("time.clock_gettime_ns", moved_ns),
        ):
            yield


class ShopServer(PostgresServer):
    """A shop's server, whose data outlasts the `with` block."""

    def __init__(self, folder: Path) -> None:
        super().__init__(str(folder / "server"), **FOR_SERVICES)

    @override
    def __enter__(self) -> Self:
        if self._data.exists():
            self.start()
        else:
            super().__enter__()
            self.sql("CREATE TABLE entries (number bigint PRIMARY KEY)")
        return self

    @override
    def __exit__(self, *_: object) -> None:
        self._run("pg_ctl", "-m", "fast", "-w", "stop")

    @override
    def _make_directory(self, scratch: str) -> Path:
        Path(scratch).mkdir(parents=True, exist_ok=True)
        return Path(scratch)


class Diary(msgspec.Struct):
    """What a shop remembers between runs. Its clock stands still while it is closed."""

    now_ns: int
    day: int = 0
    orders: int = 0
    release: int = 0
    position: str | None = None
    changes: int = 0


class AgedShop:
    """A shop in `folder`. The server has the books, and also raytx's data if `is_on_postgres`."""

    client: Client

    def __init__(self, folder: Path, *, is_on_postgres: bool) -> None:
        self.folder = folder
        self.server = ShopServer(folder)
        self.is_on_postgres = is_on_postgres
        self.data = f"{self.server.url}&schema=raytx" if is_on_postgres else str(folder / "data")
        self.clock = MovedClock(0)
        self.diary = Diary(0)

    @contextmanager
    def prepared(self) -> Iterator[None]:
        """Give this process the shop's clock, code and environment."""
        file = self.folder / "diary.json"
        # Every shop opens at noon, so that shops of different ages keep equally many recent days.
        self.diary = Diary(time.time_ns() // DAY_NS * DAY_NS + DAY_NS * 3 // 2)
        if file.exists():
            self.diary = msgspec.json.decode(file.read_bytes(), type=Diary)
        self.clock.ahead_ns = self.diary.now_ns - time.time_ns()
        variables = {"RAYTX_BOOKS_URL": self.server.url, "XDG_STATE_HOME": str(self.folder)}
        with (
            self.clock.installed(),
            patch.dict(os.environ, variables),
            patch.object(sys, "path", [str(self.folder / "code"), *sys.path]),
        ):
            try:
                yield
            finally:
                self.diary.now_ns = time.time_ns()
                file.write_bytes(msgspec.json.encode(self.diary))

    @contextmanager
    def deployed(self, purge_every_s: float = PURGE_EVERY_S) -> Iterator[None]:
        """Run a new release of the app, within `prepared`."""
        self.diary.release += 1
        source = Path(__file__).with_name(f"{_MODULE}.py").read_text(encoding="utf-8")
        source = source.replace("RELEASE: Final = 0", f"RELEASE: Final = {self.diary.release}")
        code = self.folder / "code"
        shutil.rmtree(code, ignore_errors=True)
        code.mkdir()
        (code / f"{_MODULE}.py").write_text(source, encoding="utf-8")
        importlib.invalidate_caches()
        sys.modules.pop(_MODULE, None)
        with ExitStack() as stack:
            stack.enter_context(patch.object(log_actor, "PURGE_EVERY_S", purge_every_s))
            self.client = stack.enter_context(
                connect(self.data, app=f"{_MODULE}:app", in_process=True)
            )
            yield

    def age_to(self, last_day: int) -> None:
        """Trade until a day has begun, with a deploy each month."""
        with self.prepared():
            while self.diary.day < last_day:
                with self.deployed():
                    for _ in range(min(DAYS_PER_MONTH, last_day - self.diary.day)):
                        self.leave_sleepers()
                        self.order()
                        self.read_changes()
                        self.next_day()
                    self.settle()

    def leave_sleepers(self) -> None:
        day = self.diary.day
        item = {"number": day}
        due = datetime.fromtimestamp(time.time(), UTC) + timedelta(days=DAYS_PER_YEAR)
        self.client.start("renew", item, key=f"renewal/{day}", at=due).answer(PATIENCE_S)
        if day % ABANDON_EVERY_DAYS == 0:
            self.client.submit("order", item, key=f"abandoned/{day}").waiting().answer(PATIENCE_S)
        if day % RENT_EVERY_DAYS == 0:
            self.client.submit("rent", item, key=f"rental/{day}").waiting().answer(PATIENCE_S)

    def order(self) -> None:
        """Place an order, and pay for it once it waits."""
        self.diary.orders += 1
        item = {"number": self.diary.orders}
        key = f"order/{self.diary.orders}"
        handle = self.client.submit("order", item, key=key)
        handle.waiting().answer(PATIENCE_S)
        self.client.signal("paid", item, key=key).answer(PATIENCE_S)
        outcome = handle.outcome(PATIENCE_S)
        if not outcome.committed:
            raise RuntimeError(f"an order has aborted on day {self.diary.day}: {outcome}")

    def read_changes(self) -> None:
        for change in self.client.changes(self.diary.position, follow=False):
            self.diary.position = change.position
            self.diary.changes += 1

    def next_day(self) -> None:
        self.clock.ahead_ns += DAY_NS
        self.diary.day += 1

    def settle(self) -> None:
        """Wait until every sleeper that is due has woken and ended."""
        until_s = time.monotonic() + PATIENCE_S
        while time.monotonic() < until_s:
            with closing(place_at(self.data).read_log()) as log:
                now_ms = time.time_ns() // 1_000_000
                due = log.value("SELECT count(*) FROM sleepers WHERE wake_ms <= ?", [now_ms])
                running = log.value("SELECT count(*) FROM transactions WHERE ended_sequence = 0")
            if due + running == 0:
                return
            time.sleep(0.1)
        raise TimeoutError(f"{due} sleepers are still due, and {running} transactions are open")

    def check(self, days: int) -> None:
        """Require that the sleepers of the first `days` days have committed, and a clean audit."""
        expected = {"renewals": days, "rentals": len(range(0, days, RENT_EVERY_DAYS))}
        for what, number in expected.items():
            counted = self.client.query("till", "counted", what).answer()
            if counted != number:
                raise RuntimeError(f"{counted} {what} have committed, instead of {number}")
        self.raytx("audit")

    def raytx(self, *words: str) -> None:
        """Run a command on this shop's data and clock; raise `ChildProcessError` if it fails."""
        program = [sys.executable, "-P", __file__, str(self.clock.ahead_ns)]
        command = [*program, *words, "--data", self.data]
        done = subprocess.run(command, check=False, capture_output=True, text=True)
        if done.returncode:
            raise ChildProcessError(done.stdout + done.stderr)

    def tables(self) -> int:
        if self.is_on_postgres:
            return int(self.server.sql(_TABLES))
        return self._sum_of_files("SELECT count(*) FROM sqlite_schema WHERE type = 'table'")

    def stored_bytes(self) -> int:
        if self.is_on_postgres:
            return int(self.server.sql(_BYTES))
        # This leaves out the ballast and the write-ahead logs, which have fixed limits.
        size = "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size"
        return self._sum_of_files(size)

    def _sum_of_files(self, query: str) -> int:
        with place_at(self.data).read_all() as stores:
            return sum(store.value(query) for store in stores.values())


if __name__ == "__main__":
    with MovedClock(int(sys.argv.pop(1))).installed():
        main()
