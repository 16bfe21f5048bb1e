"""The `Database` of a simulated web service with `stays_open`.

From its first step until its seal, a transaction occupies one of two workers. The faults of
`SimulatedDatabase` stand for broken responses and killed workers, and a transaction may expire.
"""

from functools import partial
from typing import override

from raytx.actors.runtime.databases.protocol import jobs
from raytx.actors.runtime.databases.protocol.jobs import FailureCause
from raytx.wire.messages import A_WORKER
from simulation.databases.lanes import LOST, SimulatedDatabase

WORKERS = 2
WAIT_MS_MAX = 11_000
_POLL_MS = 20
_EXPIRED = LOST._replace(cause=FailureCause.EXPIRED)


class SimulatedOpenDatabase(SimulatedDatabase):
    def __init__(self, *given) -> None:
        super().__init__(*given)
        self._served = self._server.served
        self._queued_ms = self._server.queued_ms

    def worker_waits(self) -> jobs.Waits:
        self._served[:] = [db for db in self._served if db in self._server.open]
        queued = {db.name: [A_WORKER] for db in self._queued_ms if db in self._server.open}
        return queued | {A_WORKER: [db.name for db in self._served]} if self._served else {}

    @override
    def _do(self, lane, job):
        if isinstance(job, jobs.Suspend):
            if (db := self._open.get(lane)) not in self._server.open:
                return LOST
            has_write = any(step.locked or step.writes for step in db.savepoints)
            return None if has_write else self._suspend(db.savepoints)
        result = super()._do(lane, job)
        if isinstance(result, jobs.BeginResult):
            self._open[lane].savepoints = self._resumed_reads(job)
        if isinstance(job, jobs.FindWaits):
            # As in PostgreSQL, a worker shows only while it waits for its flow's next envelope.
            idle = [name for name in self.worker_waits().get(A_WORKER, ()) if name not in result]
            return result | self.worker_waits() | {A_WORKER: idle} if idle else result
        return result

    @override
    def _continue(self, db, job, done) -> None:
        cluster = self._cluster
        chance = self._cluster.options.database_errors
        since_ms = self._queued_ms.pop(db, cluster.now_ms)
        if db in self._served and cluster.faulty and cluster.rng.hits("expiry", chance):
            self._server.end(db)
            done(_EXPIRED)
        elif db in self._served or db not in self._server.open or not isinstance(job, jobs.Run):
            super()._continue(db, job, done)
        elif len(self.worker_waits().get(A_WORKER, ())) < WORKERS:
            self._served.append(db)
            super()._continue(db, job, done)
        elif cluster.now_ms - since_ms > WAIT_MS_MAX:
            done(LOST)
        else:
            self._queued_ms[db] = since_ms
            cluster.after(_POLL_MS, None, partial(self._continue, db, job, done))
