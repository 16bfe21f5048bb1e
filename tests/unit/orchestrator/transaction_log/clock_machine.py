"""A log on a machine whose wall clock can be set."""

from __future__ import annotations

from raytx.wire.records import Begun, Decided, Ended
from unit.orchestrator.transaction_log.log_bench import COMMIT, DAY, NOW, Log

STEP = DAY // 2
PERIOD = 2 * DAY


class ClockMachine:
    """A log and a shard with one wall clock, which is wrong by `error_ms`."""

    def __init__(self, log: Log, error_ms: int = 0) -> None:
        self.log = log
        self.real_ms = NOW
        self.error_ms = error_ms
        # The true end time of each transaction, by key.
        self.ended: dict[str, int] = {}
        log.retention_ms = PERIOD
        log.clock = lambda: self.real_ms
        self.restart()

    @property
    def wall_ms(self) -> int:
        return self.real_ms + self.error_ms

    def restart(self, down_ms: int = 0) -> None:
        self.real_ms += down_ms
        self.log.reopen()
        self.log.take(f"shard-{self.log.epoch}", now_ms=self.wall_ms)

    def append(self, *records) -> None:
        shard = f"shard-{self.log.epoch - 1}"
        results = self.log.append(*records, now_ms=self.wall_ms, incarnation=shard)
        assert {result.status.name for result in results} <= {"STORED"}

    def commit(self) -> str:
        at_ms = self.wall_ms
        txn = self.log.id(max(at_ms, self.log.store.watermark_ms + 1))
        begun = Begun(
            txn,
            txn,
            fingerprint=b"",
            flow="order",
            version=1,
            input=b"",
            began_ms=at_ms,
            deadline_ms=at_ms + 1,
            duration_ms=1,
        )
        self.append(begun, Decided(txn, COMMIT, at_ms))
        return txn

    def end(self, txn: str) -> None:
        self.append(Ended(txn, self.wall_ms))
        self.ended[txn] = self.real_ms

    def run(self, duration_ms: int) -> None:
        """Place an order at every step, and check that the last period's keys are still known."""
        for _ in range(duration_ms // STEP):
            self.end(self.commit())
            self.real_ms += STEP
            self.purge()

    def purge(self) -> None:
        self.log.store.purge(self.wall_ms, 100)
        while self.log.store.purge(self.wall_ms, 100):
            pass
        young = {key for key, at_ms in self.ended.items() if self.real_ms - at_ms <= PERIOD}
        assert young <= self.known()

    def known(self) -> set[str]:
        return set(self.log.store.tables.bound_to(list(self.ended)))

    def set_right(self, *, restart: bool) -> None:
        """Correct the clock, and run until any offset must be gone."""
        self.error_ms = 0
        if restart:
            self.restart()
        self.purge()
        self.run(2 * PERIOD + STEP)
        assert self.log.store.watermark_ms == self.real_ms - PERIOD
