"""Makes the log of a `FlowBench` believe that it has been restored from a backup."""

from typing import cast

from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.memory.journal import Journal
from raytx.storage.memory.log_tables import MemoryLogTables
from unit.orchestrator.core.flows.flow_bench import DAY_MS, FlowBench


def lose_commits(bench: FlowBench, days_ago: int = 0) -> FlowBench:
    bench.now_ms += 1_000
    journal = cast(MemoryLogTables, bench.log.tables)._journal
    tables = MemoryLogTables(Journal("log", journal.entries), "run")
    tables.loss_epoch = max(bench.core.epochs.values()) + 1
    tables.loss_ms = bench.now_ms
    bench.now_ms += days_ago * DAY_MS
    bench.log = LogStore(tables, "run", 7 * DAY_MS)
    bench.log.keys_kept_ms = DAY_MS
    bench.sent.clear()
    bench.restart()
    return bench
