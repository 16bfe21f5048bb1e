from raytx.loadgen.clients.step_retries import StepRetries
from raytx.telemetry.metrics import MetricsSnapshot
from raytx.wire.statuses import ActorStatus


def shard(since_ms, retries, timeouts=0):
    metrics = MetricsSnapshot(since_ms)
    metrics.value("retries", retries, service="payment", code="E_SERVICE_ERROR")
    metrics.value("timeouts", timeouts, service="shipping")
    return [ActorStatus(name="shard-0", figures=metrics.plain())]


def test_only_the_retries_of_the_run_count_and_they_survive_a_killed_shard():
    retries = StepRetries(shard(1, retries=100))
    retries.read(shard(1, retries=105, timeouts=2))
    retries.read([ActorStatus(name="shard-0", state="unreachable")])
    retries.read(shard(2, retries=3))
    assert retries.by_service() == {"payment": 8, "shipping": 2}
