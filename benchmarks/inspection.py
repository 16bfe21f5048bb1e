"""Inspects a run from outside: measures its processes and files, and checks that it is valid."""

import json
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from datetime import datetime
from pathlib import Path
from typing import Any

import msgspec
import psutil

from benchmarks.run_plan import Measured
from raytx.loadgen.clients.cpu_usage import CLIENT
from raytx.loadgen.workloads.workload import PLACE_ORDER
from raytx.orchestrator.admin.audit import AuditReport, audit
from raytx.orchestrator.core.ids import began_ms_of, oldest_id
from raytx.orchestrator.core.records import State
from raytx.orchestrator.runtime.app import App
from raytx.orchestrator.storage.data_directory import DataDirectory
from raytx.orchestrator.storage.sqlite.database import open_reader

MB = 1 << 20
LOG_ROLE = "log"
RAY = "ray"
# Ray's name for the processes that actors run in
_WORKER = "ray::"
INDIRECT = "indirect"


class Snapshot(msgspec.Struct, frozen=True):
    """Counters at one moment, by actor or database.

    `rss`, `written` (/proc/PID/io) and `size` are bytes. Each of the `commits` is one fsync.
    `appends` counts calls to the log. `oldest_ms` is when the oldest stored transaction began.
    """

    rss: dict[str, int]
    written: dict[str, int]
    commits: dict[str, int]
    size: dict[str, int]
    appends: int
    oldest_ms: dict[str, int]


def look(statuses: Sequence[Mapping[str, Any]], data: Path, app: App) -> Snapshot:
    rss, written = {}, {}
    for status in statuses:
        if status["pid"] is not None:
            process = psutil.Process(status["pid"])
            rss[status["name"]] = process.memory_info().rss
            written[status["name"]] = process.io_counters().write_bytes
    directory = DataDirectory(data)
    paths = {LOG_ROLE: directory.log_path} | {
        one: directory.service_path(one) for one in app.by_service
    }
    commits, size, oldest_ms = {}, {}, {}
    for name, path in paths.items():
        commits[name] = int(select_value(path, "SELECT value FROM meta WHERE name = 'sequence'"))
        size[name] = select_value(path, "PRAGMA page_count") * select_value(
            path, "PRAGMA page_size"
        )
        table = "transactions" if name == LOG_ROLE else "ledger"
        if oldest := select_value(path, f"SELECT min(txn) FROM {table}"):  # noqa: S608 - constants
            oldest_ms[name] = began_ms_of(oldest)
    appends = select_value(directory.log_path, "SELECT COALESCE(SUM(last_sequence), 0) FROM shards")
    return Snapshot(rss, written, commits, size, appends, oldest_ms)


def select_value(database: Path, query: str, *values: object) -> Any:
    with closing(open_reader(database)) as connection:
        return connection.execute(query, values).fetchone()[0]


def event_times_s(data: Path, name: str) -> Iterator[float]:
    """Yield the Unix time of each event with this name in a data directory's logs."""
    for path in (data / "logs").glob("*.jsonl"):
        for line in path.read_text().splitlines():
            # Parse only the few lines that matter
            if f'"{name}"' in line and (event := json.loads(line)).get("event") == name:
                yield datetime.fromisoformat(event["time"]).timestamp()


def figures(before: Snapshot, after: Snapshot, orders: int) -> dict[str, float]:
    """Return the differences between two snapshots per order, some also by database or actor.

    `forgotten_s.NAME` is how much of its history a database has purged meanwhile, in seconds of
    that history.
    """
    found = {
        "bytes_on_disk_per_order": _grown(before.size, after.size) / orders,
        "bytes_written_per_order": _grown(before.written, after.written) / orders,
        "commits_per_order": _grown(before.commits, after.commits) / orders,
        "log_appends_per_order": (after.appends - before.appends) / orders,
    }
    for name, commits in after.commits.items():
        found[f"commits_per_order.{name}"] = (commits - before.commits[name]) / orders
        found[f"bytes_on_disk_per_order.{name}"] = (after.size[name] - before.size[name]) / orders
    for name in after.written.keys() & before.written.keys():
        found[f"bytes_written_per_order.{name}"] = (
            after.written[name] - before.written[name]
        ) / orders
    for name in after.oldest_ms.keys() & before.oldest_ms.keys():
        found[f"forgotten_s.{name}"] = (after.oldest_ms[name] - before.oldest_ms[name]) / 1_000
    return found


def memory(snapshot: Snapshot, prefix: str) -> dict[str, float]:
    """Return the resident memory in MB, by actor."""
    return {f"{prefix}.{name}": rss / MB for name, rss in snapshot.rss.items()}


def size_of(data: Path) -> int:
    """Return the bytes of a directory's files, without the space reserved for a full disk."""
    files = (path for path in data.rglob("*") if path.is_file() and path.suffix != ".ballast")
    return sum(file.stat().st_size for file in files)


class ProcessMeter:
    """Measures the CPU time of this process and of `pids` (by role), without their children."""

    def __init__(self, pids: Mapping[str, list[int]]) -> None:
        self._processes = {
            role: [psutil.Process(pid) for pid in found] for role, found in pids.items()
        }
        self._processes[CLIENT] = [psutil.Process(os.getpid())]
        self._before = self._seconds()

    def cost(self, orders: int) -> dict[str, float]:
        """Return the CPU time in µs per order, by role."""
        now = self._seconds()
        return {
            role: (now[role] - before) * 1e6 / max(orders, 1)
            for role, before in self._before.items()
        }

    def _seconds(self) -> dict[str, float]:
        return {
            role: sum(_cpu_s(process) for process in found)
            for role, found in self._processes.items()
        }


def daemons(servers: Iterable[int]) -> list[int]:
    """Return the pids of Ray's servers and of their child processes, without the workers."""
    found = []
    for pid in servers:
        server = psutil.Process(pid)
        found += [
            pid,
            *(child.pid for child in server.children(recursive=True) if not _is_worker(child)),
        ]
    return found


def _grown(before: Mapping[str, int], after: Mapping[str, int]) -> int:
    return sum(after[name] - before[name] for name in before.keys() & after.keys())


def _is_worker(process: psutil.Process) -> bool:
    try:
        return any(_WORKER in word or "default_worker" in word for word in process.cmdline())
    except psutil.NoSuchProcess:
        return True


def _cpu_s(process: psutil.Process) -> float:
    try:
        times = process.cpu_times()
    except psutil.NoSuchProcess:
        return 0.0
    return float(times.user + times.system)


def check_stored(
    measured: Measured, data: Path, app: Any, *, began_ms: int, committed: int
) -> None:
    check_audit(measured, data, app)
    stored = select_value(
        DataDirectory(data).log_path,
        "SELECT COUNT(*) FROM transactions WHERE txn >= ? AND saga = ? AND state IN (?, ?)",
        *(oldest_id(began_ms), PLACE_ORDER, State.COMMITTING.value, State.COMMITTED.value),
    )
    if stored != committed:
        mark_invalid(
            measured, f"clients received {committed} orders as committed, the log has {stored}"
        )


def check_audit(measured: Measured, data: Path, app: App) -> AuditReport:
    if not (audited := audit(data, app)).ok:
        violation = audited.to_json().get("first_violation")
        mark_invalid(measured, f"the audit found violations: {violation}")
    return audited


def check_balances(measured: Measured, *, adds_up: bool) -> None:
    if not adds_up:
        mark_invalid(measured, "the balances of the services do not add up")


def check_outcomes(measured: Measured, asked: int) -> None:
    """Check that every order has committed, since none is declined or out of stock."""
    if measured.orders != asked:
        mark_invalid(
            measured,
            f"{asked} orders were placed, {measured.orders} have an outcome: "
            "the others were refused or are unknown",
        )
    if measured.committed != measured.orders:
        mark_invalid(
            measured,
            f"{measured.orders - measured.committed} orders were aborted, which is less work",
        )


def check_all_ended(measured: Measured, limit_s: float, *, all_ended: bool) -> None:
    """Check that every transaction has ended; else the time limit was measured."""
    if not all_ended:
        mark_invalid(
            measured, f"transactions were still open {limit_s:.0f} s after the last outcome"
        )


def check_transport(measured: Measured, data: Path, began_ms: int) -> None:
    """Check that no Ray calls replaced direct connections, as they do when one cannot be made.

    Events of earlier runs on the same data directory do not count.
    """
    indirect = sum(at_s * 1_000 >= began_ms for at_s in event_times_s(data, INDIRECT))
    measured.figures[INDIRECT] = float(indirect)
    if indirect:
        mark_invalid(
            measured, f"{indirect} times a connection could not be made, and Ray calls replaced it"
        )


def mark_invalid(measured: Measured, why: str) -> None:
    measured.ok = False
    measured.notes.append(why)
