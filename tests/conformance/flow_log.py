"""A log on any engine, with the records that a shard appends for a flow."""

from __future__ import annotations

from msgspec.structs import replace

from raytx.wire.log_messages import DueRequest
from raytx.wire.messages import FlowWait
from raytx.wire.records import LoggedStep, Signalled, Staged
from unit.orchestrator.transaction_log.log_bench import DAY, NOW, Log, begun, sole, statuses

WEEKS_MS = 60 * DAY


class FlowLog(Log):
    """Wraps a log for flow tests; `open_log` takes the run and returns the tables."""

    def __init__(self, open_log, retention_ms: int = 1_000) -> None:
        self.open_tables = open_log
        super().__init__(None, retention_ms)
        self.take()

    def flow(self, at_ms: int = NOW) -> str:
        txn = self.id(at_ms)
        assert self.says(flow_begun(txn), now_ms=at_ms) == ["STORED"]
        return txn

    def sleepers(self, count: int) -> list[str]:
        """Flows with one hold, which wait for the event "ok"."""
        ids = [self.id(NOW + number // 10) for number in range(count)]
        for start in range(0, count, 1_000):
            chunk = ids[start : start + 1_000]
            self.append(
                *(one for txn in chunk for one in (flow_begun(txn), step(txn), wait(txn, 1)))
            )
        return ids

    def says(self, *records, now_ms: int = NOW) -> list[str]:
        return statuses(self.append(*records, now_ms=now_ms))

    def reply(self, *records, now_ms: int):
        return sole(self.store.append([self.request(*records)], now_ms))

    def due(self, now_ms: int = NOW, limit: int = 10) -> list[str]:
        if not self.store.may_be_due(now_ms):
            return []
        return [one.transaction for one in self.store.due(DueRequest([7], now_ms, limit))]

    def purge(self, now_ms: int) -> None:
        # The first call makes the watermark durable, and later calls delete up to it.
        self.store.purge(now_ms, 256)
        while self.store.purge(now_ms, 256) == 256:
            pass


def flow_begun(txn: str):
    return replace(begun(txn, txn), is_flow=True)


def step(txn: str, number: int = 0) -> Staged:
    return Staged(
        txn,
        number,
        NOW,
        answers=[],
        steps=[LoggedStep(f"take.{number}", "stock", "take", b"f" * 16)],
    )


def wait(txn: str, number: int = 0, until_ms: int = NOW + WEEKS_MS) -> Staged:
    return Staged(
        txn,
        number,
        NOW,
        answers=[],
        steps=[],
        wait=FlowWait("ok", item="", since_ms=NOW, until_ms=until_ms),
    )


def event(txn: str, body: bytes = b"yes", item: str = "") -> Signalled:
    return Signalled(txn, "ok", item, body, "ann", NOW)
