"""Migrate a large state, and optionally kill the migration: `python -m benchmarks.migration`.

The migration renames a field and splits each entry in two. Sleeping holds and lock rows are open
meanwhile. Each start is a new process, whose time and peak memory are reported for a state and for
one that is ten times as large. With `--kills`, the larger migration is repeated and killed at
evenly spread moments.
"""

import argparse
import os
import subprocess
import sys
import time
import uuid
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, suppress
from datetime import timedelta
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from pydantic import BaseModel

from raytx import (
    App,
    Flow,
    LedgerRow,
    NotYet,
    SerializableService,
    Service,
    ServiceAudit,
    State,
    Tx,
)
from raytx.actors.runtime.handler_state.state import encode_value
from raytx.actors.runtime.stored_state.store import value_crc
from raytx.actors.runtime.stored_state.store_reader import StoreReader
from raytx.admin.audit.auditor import audit
from raytx.client.client import Client
from raytx.client.connecting import connect_in_process
from raytx.deploy.record import poll
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.storage.tables import Columns

OPEN = 20
WAIT_S = 60.0


class Who(BaseModel):
    number: int


def split_name(key: str, value: Any) -> Mapping[str, Any]:
    number = key.removeprefix("customer/")
    (first, last) = value["name"].split()
    person = {"first": first, "visits": value["seen"], "migrated": value.get("migrated", 0) + 1}
    return {f"person/{number}": person, f"last/{last}": number}


def negate(key: str, value: Any) -> Mapping[str, Any]:
    return {key: -value}


class Customers(SerializableService):
    name = "customers"

    def transact_visit(self, state: State, request: Who) -> Who:
        key, field = ("person", "visits") if self.state_migrations else ("customer", "seen")
        customer = state[f"{key}/{request.number:09}"]
        state[f"{key}/{request.number:09}"] = customer | {field: customer[field] + 1}
        return request

    def audit(
        self,
        state: State,
        rows: Iterable[LedgerRow],
        *,
        purged: bool = False,  # noqa: ARG002
    ) -> ServiceAudit:
        totals = dict.fromkeys(("person", "last", "migrated", "visits"), 0)
        for key, value in state.items():
            kind = key.partition("/")[0]
            totals[kind] = totals.get(kind, 0) + 1
            if kind == "person":
                totals["migrated"] += value["migrated"]
                totals["visits"] += value["visits"]
        is_right = totals["visits"] == sum(row.state == "COMMITTED" for row in rows)
        return ServiceAudit(totals, [] if is_right else ["the visits do not add up"])


class Gate(Service):
    """Holds a ticket for each flow. Before the migration, it makes locking flows wait."""

    name = "gate"

    def prepare_hold(self, state: State, request: Who) -> Who | NotYet:
        if request.number >= OPEN and not self.state_migrations:
            return NotYet("the gate is closed")
        state["held"] = state.get("held", 0) + (-1 if self.state_migrations else 1)
        return request

    def commit_hold(self, state: State, request: Who, result: Who) -> None:
        """Do nothing, because the prepare has counted the ticket."""

    def rollback_hold(self, state: State, request: Who, result: Who) -> None:  # noqa: ARG002
        state["held"] -= -1 if self.state_migrations else 1


async def visit(tx: Tx, who: Who) -> None:
    if who.number >= OPEN:
        await tx.step("customers.visit", who)
    await tx.step("gate.hold", who)
    if who.number < OPEN:
        await tx.sleep(timedelta(days=30))


def app_of(*, is_new: bool) -> App:
    services = customers, gate = Customers(), Gate()
    if is_new:
        customers.state_migrations = [split_name]
        gate.state_migrations = [negate]
    deadline = timedelta(days=1)
    flow = Flow(name="visit", input=Who, run=visit, services=services, deadline_ms=deadline)
    return App(list(services), [flow])


old = app_of(is_new=False)
new = app_of(is_new=True)


def run(data: str, app: App) -> Client:
    # Copying the code would take longer than a small migration, since the app is in the repository.
    return connect_in_process(place_at(data).path, app, None, copies_code=False)


def fill(data: str, keys: int) -> None:
    """Create the old state, with open holds and lock rows."""

    def rows() -> Iterator[Columns]:
        for number in range(keys):
            key = f"customer/{number:09}"
            # The surnames are scrambled, so that the new keys are not created in order.
            value = encode_value(key, {"name": f"Ann L{number * 7_919 % 10**9:x}", "seen": 0})
            yield key, value, value_crc(key, value)

    place = place_at(data)
    run(data, old).close()
    place.begin_run("")
    with closing(place.open_service("customers", "")) as tables:
        tables.replace_state(rows, ("filled", "yes"))
    with run(data, old) as client:
        handles = [client.submit("visit", Who(number=n), key=str(n)) for n in range(2 * OPEN)]
        for handle in handles[:OPEN]:
            handle.waiting().answer(WAIT_S)
        poll(lambda: lock_rows(data), lambda count: count == OPEN, WAIT_S)
        client.deployment.stop()
        client.close(0)
    assert lock_rows(data) == OPEN


def lock_rows(data: str) -> int:
    with closing(place_at(data).read_service("customers")) as store:
        return int(store.value(f"SELECT count(*) FROM {store.prefix}locks"))  # noqa: S608 - a table


def start(data: str, kill_after_s: float | None = None) -> tuple[float, float]:
    """Start the new code in another process; return the seconds and the peak memory in MB."""
    began_s = time.perf_counter()
    with subprocess.Popen([sys.executable, "-m", __spec__.name, "--start", data]) as child:  # noqa: S603 - itself
        if kill_after_s is not None:
            with suppress(subprocess.TimeoutExpired):
                child.wait(kill_after_s)
            child.kill()
            print(f"  after {kill_after_s:.1f} s: exit code {child.wait()}")  # noqa: T201
            return 0, 0
        _, status, usage = os.wait4(child.pid, 0)
    assert status == 0
    return time.perf_counter() - began_s, usage.ru_maxrss / 1_024


def check(data: str, keys: int) -> None:
    report = audit(place_at(data).path, new)
    expected = {"person": keys, "last": keys, "migrated": keys, "visits": OPEN}
    assert (report.ok, report.totals, report.sleeping) == (True, expected, OPEN), report
    with closing(StoreReader(place_at(data).read_service("gate"))) as gate:
        assert gate.state()["held"] == -2 * OPEN


def measure(folder: str, url: str, keys: int, kills_s: Iterable[float] = ()) -> tuple[float, float]:
    name = f"m{uuid.uuid4().hex[:12]}"
    data = f"{url}{'&' if '?' in url else '?'}schema={name}" if url else str(Path(folder, name))
    fill(data, keys)
    for after_s in kills_s:
        start(data, after_s)
    seconds, memory_mb = start(data)
    check(data, keys)
    print(f"{keys:,} keys: {seconds:.1f} s, {memory_mb:.0f} MB; each was migrated once")  # noqa: T201
    return seconds, memory_mb


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--kills", type=int, default=0)
    parser.add_argument("--dir", default=".", help="where to create the data directories")
    parser.add_argument("--postgres", default="", metavar="URL", help="use new schemas instead")
    parser.add_argument("--start", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.start:
        with run(options.start, new) as client:
            for number in range(OPEN, 2 * OPEN):
                assert client.lookup(key=str(number)).applied().answer(WAIT_S).committed
        return
    with TemporaryDirectory(dir=options.dir) as folder:
        small, large = (
            measure(folder, options.postgres, keys) for keys in (options.keys // 10, options.keys)
        )
        print(f"ratios: {large[0] / small[0]:.1f} in time, {large[1] / small[1]:.2f} in memory")  # noqa: T201
        if options.kills:
            kills_s = [large[0] * (n + 1) / (options.kills + 1) for n in range(options.kills)]
            measure(folder, options.postgres, options.keys, kills_s)


if __name__ == "__main__":
    main()
