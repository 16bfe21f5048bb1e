"""Metrics of the log and of a service, over their real stores."""

from __future__ import annotations

from pathlib import Path

import msgspec

from conformance.flow_log import flow_begun, step, wait
from raytx.actors.runtime.metrics import ServiceMeter
from raytx.actors.runtime.rounds.in_doubt import InDoubtTracker
from raytx.actors.runtime.stored_state.store import Store
from raytx.definitions.settings import Settings
from raytx.orchestrator.transaction_log.actor import LogSpec, TransactionLog
from raytx.storage.sqlite.schema import create_log, create_store
from raytx.storage.sqlite.tables import SqliteServiceTables
from raytx.telemetry.metrics import database_bytes, directory_bytes, free_bytes, series, total
from raytx.wire.ids import make_id
from raytx.wire.log_messages import AppendRequest, EpochRecord, TakeRequest
from raytx.wire.messages import Kind, Status
from raytx.wire.records import Begun, Decided, Decision, Parked, encode

NOW_MS = 1_700_000_000_000


async def test_the_log_reports_its_stored_records_and_parked_transactions(tmp_path: Path) -> None:
    create_log(tmp_path / "log" / "log.sqlite")
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs" / "log-1.jsonl").write_bytes(b"12345")
    log = TransactionLog(
        LogSpec(str(tmp_path), "raytx-test", "run", Settings(log_level="OFF").pack())
    )
    before = msgspec.msgpack.decode(await log.status())["figures"]
    assert total(before, "serving") == 0
    assert set(before["metrics"]) == {"serving"}
    await log.take(
        encode(
            TakeRequest(
                schema=1, shard=0, incarnation="first", partitions=[7], pid=1, deployment_run="run"
            )
        )
    )
    txn = make_id(NOW_MS, 7, 1, 1)
    records = [
        Begun(
            txn,
            "k",
            b"a" * 16,
            "order",
            version=1,
            input=b"input",
            began_ms=NOW_MS,
            deadline_ms=NOW_MS + 30_000,
            duration_ms=30_000,
        ),
        Decided(txn, Decision.COMMIT, NOW_MS),
        Parked(txn, "pay", "E_VIOLATION", message="", at_ms=NOW_MS),
        Parked(txn, "ship", "E_X", message="", at_ms=NOW_MS),
    ]
    await log.append(
        encode(
            AppendRequest(
                schema=1,
                shard=0,
                incarnation="first",
                sequence=1,
                records=[EpochRecord(1, record) for record in records],
            )
        )
    )
    found = msgspec.msgpack.decode(await log.status())["figures"]
    assert total(found, "serving") == 1
    assert total(found, "log_open") == 1
    assert total(found, "parked") == 1
    assert {one["code"]: one["value"] for one in series(found, "parked_steps")} == {
        "E_VIOLATION": 1,
        "E_X": 1,
    }
    assert total(found, "log_appends") == 1
    assert total(found, "log_records") == 4
    assert total(found, "log_commit_records") == 1
    # Opening, taking partitions and appending take one commit each.
    assert total(found, "commit_ms") >= 3
    assert total(found, "log_files_bytes") == 5
    log._endpoint.count("oversized")
    reported = msgspec.msgpack.decode(await log.status())["figures"]
    assert series(reported, "connections_refused") == [{"reason": "oversized", "value": 1}]
    flows = [make_id(NOW_MS, 7, 1, number) for number in (2, 3)]
    records = [one for txn in flows for one in (flow_begun(txn), step(txn), wait(txn, 1))]
    await log.append(
        encode(
            AppendRequest(
                schema=1,
                shard=0,
                incarnation="first",
                sequence=2,
                records=[EpochRecord(1, r) for r in records],
            )
        )
    )
    reported = msgspec.msgpack.decode(await log.status())["figures"]
    assert series(reported, "sleeping") == [{"saga": "order", "value": 2}]
    log._purging.cancel()
    log._writer.close()
    log._readers.shutdown()


def test_a_service_reports_its_answers_rounds_and_rows_in_doubt(tmp_path: Path) -> None:
    path = tmp_path / "payment.sqlite"
    create_store(path, "payment")
    doubts = InDoubtTracker(1_000)
    meter = ServiceMeter("payment", {"malformed": 2})
    assert set(meter.snapshot(None, doubts, 0)["metrics"]) == {"serving", "connections_refused"}
    store = Store(SqliteServiceTables(path, "payment", "run"))
    store.open_rows.add_page([("a", "pay"), ("b", "pay"), ("sleeper", "pay")], 10)
    doubts.refresh(("a", "pay"), 0)
    doubts.refresh(("b", "pay"), 1_500)
    assert doubts.due(1_000, 10) == [("a", "pay")]
    meter.answers[Kind.PREPARE][Status.YES] += 2
    meter.began_s = 10.0
    meter.finished(2, 10.25)
    found = meter.snapshot(store, doubts, 3)
    assert series(found, "answers") == [
        {"service": "payment", "message": "prepare", "status": "yes", "value": 2}
    ]
    assert total(found, "held") == 3
    assert total(found, "in_doubt") == 1
    assert total(found, "pending") == 3
    (batch,) = series(found, "batch_ms")
    assert batch["count"] == 1
    assert batch["sum"] == 250
    # Opening the store takes one commit.
    assert total(found, "commit_ms") == 1
    assert total(found, "database_bytes") == database_bytes(path) > 0
    assert series(found, "connections_refused") == [{"reason": "malformed", "value": 2}]
    store.close()


def test_missing_files_have_size_zero(tmp_path: Path) -> None:
    missing = tmp_path / "missing"
    assert database_bytes(missing) == 0
    assert directory_bytes(missing) == 0
    assert free_bytes(missing) == 0
    assert free_bytes(tmp_path) > 0
