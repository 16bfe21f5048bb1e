"""The checks that a service asks about its held steps neither too late nor too often."""

from collections import Counter
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raytx.testing import Options
from raytx.wire.ids import make_id
from raytx.wire.messages import Command, Kind, Reply, Status
from raytx.wire.records import Staged
from simulation.engine.processes.service_timing import INQUIRIES_ASLEEP_MAX, PromptService

SLEEPER = make_id(5, 7, 1, 1)


@pytest.fixture
def service() -> PromptService:
    service = object.__new__(PromptService)
    vars(service).update(
        role="depot",
        cluster=Mock(faulty=False, shards=2, now_ms=10_000, options=Options(in_doubt_after_ms=400)),
        actor=Mock(_state="serving", _in_doubt={}),
        _tracked_max=0,
        serving=True,
        calls=[],
        continued_ms=0,
        _serving_ms=0,
        _asleep=set(),
        _asked_asleep=Counter(),
        _held={("order", "hold"): 0},
    )
    service.cluster.roles = {"shard-1": SimpleNamespace(unlogged=[])}
    return service


@pytest.mark.parametrize(("waited_ms", "alarms"), [(0, 1), (100, 1), (9_900, 0)])
def test_the_wait_for_another_inquiry_does_not_count_as_silence(service, waited_ms, alarms) -> None:
    service._discount_wait(since_ms=10_000 - waited_ms)
    rollback = Command("order", "hold", Kind.ROLLBACK, attempt=1, epoch=1, operation="")
    service._arrived(SimpleNamespace(unanswered={}), rollback)
    assert service.cluster.violation.call_count == alarms


@pytest.mark.parametrize(("status", "alarms"), [(Status.YES, 0), (Status.WORKING, 1)])
def test_a_vote_that_is_given_again_restarts_the_time(service, status, alarms) -> None:
    sender = SimpleNamespace(unanswered={})
    service._replied(sender, Reply("order", "hold", Kind.PREPARE, attempt=1, status=status))
    service._arrived(
        sender, Command("order", "hold", Kind.COMMIT, attempt=1, epoch=1, operation="")
    )
    assert service.cluster.violation.call_count == alarms


@pytest.mark.parametrize(("execution", "alarms"), [(1, 1), (2, 0)])
def test_an_unanswered_prepare_counts_only_within_its_execution(service, execution, alarms):
    sender = SimpleNamespace(unanswered={})
    service._arrived(
        sender,
        Command("order", "take", Kind.PREPARE, attempt=1, epoch=1, operation="run", execution=1),
    )
    service.cluster.now_ms += 60_000
    again = Command(
        "order", "take", Kind.PREPARE, attempt=1, epoch=1, operation="run", execution=execution
    )
    service._arrived(sender, again)
    assert service.cluster.violation.call_count == alarms


@pytest.mark.parametrize(
    ("abandoned", "execution", "alarms"),
    [({}, 0, 1), ({"other": False}, 0, 1), ({"hold": False}, 1, 1), ({"hold": False}, 0, 0)],
)
def test_only_an_abandoned_hold_justifies_inquiries_about_a_sleeper(
    service, abandoned, execution, alarms
) -> None:
    keep_asking(service, abandoned, execution)
    assert service.cluster.violation.call_count == alarms


@pytest.mark.parametrize(("serving", "alarms"), [("shard-0", 0), ("shard-1", 1)])
def test_inquiries_about_a_sleeper_count_only_once_its_shard_serves(service, serving, alarms):
    service.cluster.is_serving = lambda role: role == serving
    keep_asking(service, {}, 1)
    assert service.cluster.violation.call_count == alarms


@pytest.mark.parametrize(("unconfirmed", "alarms"), [(SLEEPER, 0), ("another", 1)])
def test_inquiries_count_only_once_the_shard_knows_of_the_sleep(service, unconfirmed, alarms):
    service.cluster.roles["shard-1"].unlogged = [Mock(Staged, transaction=unconfirmed)]
    keep_asking(service, {}, 1)
    assert service.cluster.violation.call_count == alarms


def keep_asking(service, abandoned, execution) -> None:
    """Ask once too often about a flow that sleeps in partition 7."""
    flow = SimpleNamespace(wait=True, stages=[], abandoned=lambda: abandoned)
    service.cluster.served_log().transactions = {SLEEPER: SimpleNamespace(flow=flow)}
    inquiry = SimpleNamespace(transaction=SLEEPER, step="hold", execution=execution, wound=False)
    for _ in range(INQUIRIES_ASLEEP_MAX + 1):
        service._check_lets_sleep([inquiry])
