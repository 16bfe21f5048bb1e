"""The load driver of a chaos run, on a deployment in this process."""

from raytx import connect
from raytx.errors import unreachable_error
from raytx.loadgen.chaos.chaos_workload import LoadOptions
from raytx.loadgen.chaos.load_process import LoadWorker, Progress
from raytx.loadgen.clients.history import read_history
from raytx.loadgen.workloads.apps import APPEND, example_app


def test_the_healed_deployment_is_read_if_faults_prevented_every_snapshot(tmp_path, monkeypatch):
    data = tmp_path / "data"
    options = LoadOptions(
        data=str(data),
        histories=str(tmp_path),
        run="run",
        seed=1,
        orders=5,
        lines=None,
        concurrency=1,
        workload=APPEND,
        snapshots=True,
    )
    with (
        connect(data, app=example_app(APPEND), in_process=True) as client,
        (tmp_path / "out").open("w") as out,
    ):
        worker = LoadWorker(client, options, 1, Progress(), out.fileno())
        snapshot = type(client).snapshot

        def fail_until_healed(*arguments, **keywords):
            if worker._feed.draining:
                return snapshot(*arguments, **keywords)
            worker._feed.draining = True
            raise unreachable_error("a fault")

        monkeypatch.setattr(type(client), "snapshot", fail_until_healed)
        monkeypatch.setattr(worker, "_listen", lambda: None)
        worker.run()
    assert len(read_history([tmp_path / "driver-1.jsonl"]).snapshots) == 1
