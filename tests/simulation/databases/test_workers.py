"""The real pool and workers on simulated lanes: chosen faults, and planted bugs."""

from itertools import count
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from raytx.actors.runtime.databases.lanes.pool import WorkerPool
from raytx.actors.runtime.databases.lanes.worker import Worker
from raytx.actors.runtime.databases.lanes.worker_messages import REFUSED, Assignment, Ping
from raytx.actors.runtime.databases.protocol import jobs
from raytx.actors.runtime.databases.protocol.jobs import FailureCause
from raytx.testing import Options
from raytx.testing.simulation.clusters.cluster import SimulatedCluster
from raytx.testing.simulation.seeded_random import SeededRandom
from raytx.values.codec import codec_of
from raytx.wire.messages import Command, Kind
from simulation.databases.lanes import SimulatedDatabase
from simulation.databases.model import with_empty_databases
from simulation.databases.server import Savepoint
from simulation.generated import BLOCK, FOCUSED
from simulation.generated_sql import Tables, app, simulator
from simulation.programs import Op, Program
from simulation.seed_search import find_bug

_PROGRAM, _ = codec_of(Program).encode(Program(ops=[Op("update", "r0")]))
UPDATE = jobs.Run(
    Command("t", "s", Kind.PREPARE, attempt=1, epoch=1, operation="run", request=_PROGRAM)
)


class PoolBench:
    """Gives jobs to the pool of one service, as its core would."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.server = cluster.databases["north"]
        self.service = cluster.roles["north"]
        self.results = []
        self.workers = [cluster.roles[f"north-worker-{index}"] for index in range(2)]
        # The sweeper leaves such high tickets alone.
        self.pool = self.service.actor._database
        self._tickets = count(1 << 60)

    def wait(self, for_ms):
        self.cluster.run_until(self.cluster.now_ms + for_ms)

    def do(self, lane, job):
        self.service.loop.run(self.pool.run, lane, job, self.results.append)
        self.wait(20)

    def begin(self, *lanes):
        for lane in lanes:
            self.do(lane, jobs.Begin(next(self._tickets), "order"))

    def finish(self, *lanes):
        for lane in lanes:
            self.do(lane, jobs.Finish("t"))

    def sizes(self, name="_open"):
        """Count the transactions or connections of the service's own process and each worker."""
        return [len(getattr(process.database, name)) for process in (self.service, *self.workers)]


@pytest.fixture
def bench(monkeypatch):
    monkeypatch.setattr(Tables, "lock_timeout_ms", 100_000)
    options = Options(workers=2, connections_max=5, ticks=False)
    cluster = SimulatedCluster(with_empty_databases(app), options, SeededRandom(1))
    cluster.boot()
    cluster.run_until(cluster.now_ms + 1_000)
    yield PoolBench(cluster)
    cluster.stop()


def test_transactions_are_spread_and_carry_the_survey(bench):
    bench.service.database.deferrables = (True, False, True)
    bench.begin(*range(5))
    assert bench.sizes() == [0, 3, 2]
    assert {worker.database.deferrables for worker in bench.workers} == {(True, False, True)}


def test_a_transaction_that_is_still_logging_in_counts_as_no_connection(bench):
    with patch.object(bench.workers[0].database, "run"):
        bench.begin(0)
    bench.begin(1, 2)
    assert bench.pool.use().connected == sum(bench.sizes("connected")) == 2


def test_a_job_outlasts_the_transports_limit_and_finish_follows_it(bench):
    other = bench.server.begin("another program")
    other.savepoints.append(Savepoint())
    other.lock("r0")
    bench.begin(0)
    bench.do(0, UPDATE)
    bench.finish(0)
    bench.wait(40_000)
    bench.server.end(other)
    bench.wait(20)
    assert list(map(type, bench.results)) == [jobs.BeginResult, jobs.Answer, jobs.Finished]


def test_a_frozen_worker_loses_its_jobs_and_rejoins(bench):
    bench.begin(0)
    bench.cluster.freeze(bench.workers[0], 8_000)
    bench.do(0, UPDATE)
    bench.finish(0)
    bench.wait(6_100)
    assert bench.results[1].cause is FailureCause.WORKER_LOST
    assert bench.results[2] == jobs.Finished(0)
    bench.begin(*range(5))
    assert bench.sizes() == [0, 1, 5]
    bench.finish(*range(5))
    bench.wait(3_000)
    assert bench.sizes() == [0, 0, 0]
    bench.begin(*range(5))
    assert bench.sizes("connected") == [0, 3, 2]


def test_the_service_works_itself_only_while_no_worker_answers_and_never_for_a_suspect(bench):
    for worker in bench.workers:
        bench.cluster.freeze(worker, 7_000)
    bench.wait(6_100)
    bench.do(1, jobs.Begin(1, "order", is_suspect=True))
    assert bench.results[0].cause is FailureCause.LOST
    bench.begin(0)
    assert bench.sizes() == [1, 0, 0]
    bench.finish(0)
    bench.wait(2_000)
    bench.begin(0)
    assert bench.sizes("connected") == [0, 1, 0]


def test_a_worker_that_cannot_connect_is_avoided_and_the_others_keep_their_connections(bench):
    bench.begin(0, 1)
    bench.finish(0, 1)
    bench.workers[0].database.cut_until_ms = bench.cluster.now_ms + 3_000
    bench.begin(0)
    bench.finish(0)
    bench.wait(1_100)
    assert bench.sizes("connected") == [0, 0, 1]
    bench.begin(0, 1)
    assert bench.sizes() == [0, 0, 2]
    assert "worker-0 gets no work" in bench.pool.report()["warnings"][0]
    bench.wait(4_000)
    bench.begin(2)
    assert bench.sizes() == [0, 1, 2]
    assert bench.pool.report()["warnings"] == []


@pytest.mark.parametrize(("fault", "within_ms"), [("crash", 1_000), ("freeze", 6_100)])
def test_workers_release_the_rows_of_a_service_that_is_gone(bench, fault, within_ms):
    bench.begin(0, 1)
    getattr(bench.cluster, fault)(bench.service)
    bench.wait(within_ms)
    assert bench.server.open == []


def test_an_old_generation_and_a_wrong_ticket_are_refused(bench):
    bench.begin(0)
    worker = bench.workers[0].actor._worker
    right = Assignment(
        worker.generation, lane=0, ticket=1 << 60, number=1_000, job=UPDATE, deferrables=()
    )
    old = worker.generation._replace(attempt=0)
    assert worker.ping(Ping(old, store="", share=1, shortages=0, restarts=0)) == REFUSED
    for change in ({"generation": old}, {"ticket": 1}, {"lane": 1}):
        with pytest.raises(StopIteration) as returned:
            worker.work(replace(right, **change)).send(None)
        assert returned.value.value == REFUSED


def _repeating_steps(accept=Worker._accept):
    def repeat(worker, assignment):
        if isinstance(assignment.job, jobs.Run):
            accept(worker, replace(assignment, number=assignment.number - 0.5))
        return accept(worker, assignment)

    return patch.object(Worker, "_accept", repeat)


def _resending(call=WorkerPool._call):
    async def twice(pool, link, message):
        await call(pool, link, message)
        return await call(pool, link, message)

    return patch.object(WorkerPool, "_call", twice)


def _keeping_transactions(worker, generation):
    worker.generation = generation
    worker._transactions = {}


FAULTS = {"database_faults": 3}
BUGS = {
    "is sent a job twice": (_resending(), {}),
    "runs step": (_repeating_steps(), {}),
    "in the transaction of": (
        patch.object(Worker, "_take_slot", lambda w: w.slots.add(0) or 0),
        {},
    ),
    "keeps a lane in use": (patch.object(Worker, "_switch_to", _keeping_transactions), FAULTS),
    "never runs the callbacks": (patch.object(Worker, "tick"), {"database_errors": 0.2}),
    "leaves a worker unused": (patch.object(WorkerPool, "_usable", lambda _: []), {}),
    "idle connections": (patch.object(SimulatedDatabase, "spare"), FAULTS | {"connections_max": 2}),
}


@pytest.mark.parametrize("words", BUGS)
def test_a_planted_bug_is_found(words):
    bug, options = BUGS[words]
    options = options | {"workers": 2, "transactions": 4, "phase_ms": 500, "ticks": False}

    def run(seed):
        return simulator().run(seed, Options(first_example=FOCUSED.start + BLOCK * seed, **options))

    find_bug(bug, run, words)
