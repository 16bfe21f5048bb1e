"""Ten times the input takes the load generator and its checkers about ten times the work."""

from __future__ import annotations

from raytx.application.participant import LedgerRow
from raytx.loadgen.checker.isolation import VersionCheck
from raytx.loadgen.checker.lost_outcomes import Failover, settle_losses
from raytx.loadgen.checker.report import CheckReport
from raytx.loadgen.clients.history import ClientCall, History, Read, RecordedOperation
from raytx.loadgen.workloads.workload import Answer
from raytx.storage.place import Loss
from unit.growth import LINEAR, growth


def test_quadratic_work_is_noticed():
    assert growth(lambda size: lambda: [a + b for a in range(size) for b in range(size)], 10) > 50


def test_checking_reads_of_one_account_scales_linearly():
    def prepare(milliseconds):
        """Two deposits in each millisecond; a read between them, and one after them."""
        empty = dict.fromkeys(("held", "sold", "returned"), 0)
        reads = [
            Read(
                wall_ms=0,
                mono_us=0,
                service="payment",
                books={"ann": {"on_hand": paid, "received": paid, **empty}},
            )
            for paid in range(1, 2 * milliseconds + 1)
        ]
        report = CheckReport()
        check = VersionCheck(reads, report)
        request = {"account": "ann", "amount_minor": 1}
        for number in range(2 * milliseconds):
            row = (f"t{number}", "pay", "deposit", "COMMITTED", request, {}, "", "", 1)
            check.row("payment", LedgerRow(*row, number // 2, number // 2))

        def finish():
            check.finish(purged=())
            assert report.ok
            assert report.counts["versions_read"] == milliseconds
            assert report.counts["reads_within_a_millisecond"] == milliseconds

        return finish

    assert growth(prepare, 20) < LINEAR


def test_checking_many_failovers_scales_linearly():
    def prepare(count):
        """Each failover loses one of its ten outcomes."""
        operations = [
            RecordedOperation(
                "a",
                ClientCall.SUBMIT,
                key,
                saga="",
                asked={},
                invoked_ms=at_ms - 1,
                outcome=Answer.COMMITTED,
                transaction=key,
                code="",
                ended_ms=at_ms,
            )
            for at_ms in range(5, 100 * count, 10)
            for key in [str(at_ms)]
        ]
        decided_ms = {one.key: one.ended_ms for one in operations if one.ended_ms % 100 != 45}
        failovers = [Failover(100 * at, 100 * at + 50) for at in range(count)]
        losses = [
            Loss(100 * at + 60, 100 * at + 40, turns=1, decisions=1, is_counted=True)
            for at in range(count)
        ]

        def settle():
            found = settle_losses(History(operations), decided_ms, failovers, losses)
            assert found == [(1, 1, "")] * count

        return settle

    assert growth(prepare, 10) < LINEAR
