"""Check whether a run is valid: all orders committed, the audit is ok, the transport was right."""

from __future__ import annotations

import json
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

from benchmarks.process_stats import committed_since
from benchmarks.run_plan import Measured
from raytx.loadgen.workloads.workload import PLACE_ORDER
from raytx.orchestrator.admin.audit import audit
from raytx.orchestrator.storage.data_directory import DataDirectory

INDIRECT = "indirect"


def check_stored(
    measured: Measured, data: Path, app: Any, *, began_ms: int, committed: int
) -> None:
    """Check that the audit is ok, and that the log has committed what clients got as committed."""
    audited = audit(data, app)
    if not audited.ok:
        mark_invalid(
            measured, f"the audit found violations: {audited.to_json().get('first_violation')}"
        )
    stored = committed_since(DataDirectory(data).log_path, PLACE_ORDER, began_ms)
    if stored != committed:
        mark_invalid(
            measured, f"clients received {committed} orders as committed, the log has {stored}"
        )


def check_balances(measured: Measured, *, adds_up: bool) -> None:
    """Check the balances of another system, which has no audit."""
    if not adds_up:
        mark_invalid(measured, "the balances of the services do not add up")


def check_outcomes(measured: Measured, asked: int) -> None:
    """Check that every order has committed, since none is declined or out of stock.

    Args:
        measured: the result.
        asked: number of orders.
    """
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
    indirect = sum(1 for event in _events(data, began_ms) if event.get("event") == INDIRECT)
    measured.figures[INDIRECT] = float(indirect)
    if indirect:
        mark_invalid(
            measured, f"{indirect} times a connection could not be made, and Ray calls replaced it"
        )


def mark_invalid(measured: Measured, why: str) -> None:
    """Mark the run as not valid."""
    measured.ok = False
    measured.notes.append(why)


def _events(data: Path, since_ms: int) -> Iterator[dict[str, Any]]:
    for path in (data / "logs").glob("*.jsonl"):
        for line in path.read_text().splitlines():
            # Parse only the few lines that matter
            if f'"{INDIRECT}"' in line:
                event = json.loads(line)
                if datetime.fromisoformat(event["time"]).timestamp() * 1_000 >= since_ms:
                    yield event
