"""The advice names the busiest process, and a setting only if that would help."""

import pytest
from msgspec.structs import replace

from raytx.admin.health.bottleneck import GENERATOR, find_bottleneck
from raytx.deploy.record import unreachable
from raytx.telemetry.cpu_time import cpu_between, cpu_reading
from raytx.wire.statuses import ActorStatus, read_status

DATABASES = ("service-books", "service-orders")
ACTORS = ("log", "shard-0", "service-stock", *DATABASES, "service-orders-worker-0")


def readings(busiest, cores=0.9, machine=0.5, **more):
    def status(name, at_s):
        used_s = at_s * (cores if name == busiest else 0.01)
        cpu = {"at_s": at_s, "used_s": used_s, "idle_s": at_s * (1 - machine)}
        own = {"pid": ACTORS.index(name), "cpu": cpu, "database": {} if name in DATABASES else None}
        return read_status(unreachable(name, "") | own | more)

    return [[status(name, at_s) for name in ACTORS] for at_s in (10, 12)]


@pytest.mark.parametrize(
    ("busiest", "setting", "words"),
    [
        ("shard-0", "shards", "`shards`"),
        ("service-books", "workers", "`workers` in the class of service books"),
        ("service-orders-worker-0", "workers", "`workers` in the class of service orders"),
        ("service-orders", "", "divide service orders by key"),
        ("service-stock", "", "divide service stock by key"),
        ("log", "", "one deployment for each group"),
    ],
)
def test_each_saturated_process_has_its_remedy(busiest, setting, words):
    found = find_bottleneck(*readings(busiest))
    assert found[:3] == (busiest, 0.9, setting)
    assert words in found.advice


@pytest.mark.parametrize(
    ("situation", "words"),
    [({"machine": 0.97}, "add cores"), ({"cores": 0.3}, "waits for locks"), ({"pid": 7}, "on Ray")],
)
def test_no_setting_is_advised_in_vain(situation, words):
    found = find_bottleneck(*readings("shard-0", **situation))
    assert not found.setting
    assert words in found.advice


def test_the_generator_may_be_the_limit():
    assert find_bottleneck(*readings("shard-0", 0.8), 0.95)[:3] == (GENERATOR, 0.95, "")


def test_idle_silent_and_restarted_actors_are_not_judged():
    before, after = readings("log")
    assert find_bottleneck([], after) is None
    for log in (read_status(unreachable("log", "")), replace(after[0], pid=99)):
        assert find_bottleneck(before, [log, *after[1:]]) is None


def test_a_reading_measures_this_process():
    before = ActorStatus(cpu=cpu_reading())
    sum(range(200_000))
    assert cpu_between(before, ActorStatus(cpu=cpu_reading())).cores > 0
