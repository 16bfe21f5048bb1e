"""A transaction log on PostgreSQL."""

from contextlib import closing
from typing import override

from raytx.orchestrator.transaction_log.queries import TransactionQuery
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.place import Place
from raytx.wire.records import Decided, Decision
from unit.orchestrator.transaction_log.log_bench import NOW, Log


class PostgresLog(Log):
    path: Place

    @override
    def open_tables(self, run):
        return self.path.open_log(run)

    def decided(self, key):
        txn = self.begin(key)
        self.append(Decided(txn, Decision.COMMIT, NOW))
        return txn

    def purge(self, now_ms):
        """The first call raises the watermark."""
        self.store.purge(now_ms, 5)
        while self.store.purge(now_ms, 5):
            pass

    def keys(self):
        with closing(LogReader(self.path.read_log())) as reader:
            assert reader.verify() == []
            return {one.key for one in reader.find(TransactionQuery(flow="order"))}
