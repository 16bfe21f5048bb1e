"""The audit, and the other commands that read a deployment whose services have no ledger."""

import pytest

from databases.banks import sql, transfer
from databases.incidents import purchase
from polling import WAIT_S, until
from raytx import IndefiniteError, ServiceAudit
from raytx.admin.data.backup import copy_deployment
from raytx.storage.engines import place_at

pytestmark = pytest.mark.each_dialect


def test_the_audit_passes_under_load_and_runs_the_services_own_checks(rig, ops):
    def total(db, rows, *, purged):
        assert (list(rows), purged) == ([], True)
        found = rig.east.query_run(db, "SELECT sum(balance) FROM accounts")
        return ServiceAudit({"sum": int(found)}, [])

    rig.east.audit = rig.west.audit = total
    for handle in [rig.submit(transfer, 40, number % 3) for number in range(12)]:
        assert ops.violations() == []
        handle.applied().answer(WAIT_S)
    rig.stop()
    report = ops.audit()
    assert report.ok is True
    assert report.committed == 6
    assert report.totals["sum"] == 2_000
    rig.east.audit = lambda db, *_, **__: db.cursor().execute("DELETE FROM accounts")
    assert "read-only" in ops.audit().first_violation.text


def test_commits_and_receipts_are_compared_in_both_directions(rig, ops):
    aborted = rig.run(transfer, 500).transaction
    committed = rig.run(purchase).transaction
    rig.stop()
    sql(rig.urls[0], f"UPDATE raytx_receipts SET txn = '{aborted}'")
    found = [(one.check, one.transaction) for one in ops.audit().examples]
    assert found == [("atomicity", aborted), ("atomicity", committed)]
    assert ops.audit().differences == {"east": [aborted, committed]}


def test_work_that_the_log_has_lost_is_reported_once_its_backup_has_started(rig, ops):
    rig.run(transfer, 1)
    assert "the database of DatabaseService 'east'" in ops.back_up().left_out
    with ops.stalled("west"):
        assert ops.violations() == []
        ops.restore()
    assert ops.violations() == []
    rig.run(transfer, 1, 1)
    assert ops.violations() == ["orphan_hold", "unknown_transaction"]


def test_a_copy_needs_no_database_and_keeps_its_receipts(rig, ops, postgres_url):
    rig.run(purchase)
    rig.stop()
    rig.west.url = rig.dialect.NOWHERE
    with pytest.raises(IndefiniteError, match="'west' cannot use shop on /nonexistent"):
        ops.audit()
    made = copy_deployment(ops.place, place_at(postgres_url), rig.app, lambda _: None)
    assert len(made.left_out) == 2
    rig.west.url = rig.urls[1]
    rig.data = postgres_url
    assert rig.run(transfer, 1).value == [111, 89]
    assert ops.violations() == []


def test_show_export_and_forget_know_that_there_is_no_ledger(rig, ops, tmp_path):
    rig.run(transfer, 500, key="refused")
    rig.run(transfer, 1, key="order")
    until(lambda: ops.stored().ended_ms)
    for key, states in (("order", {"COMMITTED"}), ("refused", {"ROLLED_BACK", "REFUSED"})):
        assert {one["state"] for one in ops.command("show", key)["steps"]} == states
    assert "DatabaseService" in ops.command("export", str(tmp_path / "out"))["left_out"]["east"]
    assert "are not erased" in ops.operator.forget(["order"], who="me")[0].message
    assert ops.violations() == []
