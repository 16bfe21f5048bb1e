"""The log gets a decider's commits in the order of their seals, and not in that of the replies."""

import msgspec
import pytest
from msgspec.structs import replace

from raytx.orchestrator.core.recovery import in_doubt
from raytx.wire.ids import partition_of
from raytx.wire.messages import NO_FIELDS, Status
from raytx.wire.records import Decided, encode
from unit.orchestrator.core.decider_bench import DeciderBench


@pytest.fixture
def bench():
    """Three orders have sent their seals, and only the last has been answered."""
    bench = DeciderBench()
    bench.submit("second")
    bench.submit("third")
    bench.reply(bench.seals[2], Status.YES, result=NO_FIELDS)
    assert bench.decisions == []
    return bench


def logged(bench):
    sealed = [seal.transaction for seal in bench.seals]
    return [sealed.index(decided.transaction) for decided in bench.decisions]


def test_a_commit_waits_for_those_of_earlier_seals(bench):
    bench.reply(bench.seals[0], Status.YES, result=NO_FIELDS)
    assert logged(bench) == [0]
    bench.reply(bench.seals[1], Status.YES, result=NO_FIELDS)
    assert logged(bench) == [0, 1, 2]


def test_an_error_leaves_the_place_of_its_seal_open(bench):
    bench.reply(bench.seals[1], Status.YES, result=NO_FIELDS)
    bench.reply(bench.seals[0], Status.NOT_SERVING)
    bench.tick(60_000)
    assert logged(bench) == []
    bench.reply(bench.seals[-1], Status.YES, result=NO_FIELDS)
    assert logged(bench) == [0, 1, 2]


def test_a_flow_that_runs_again_goes_to_the_end(bench):
    bench.reply(bench.seals[1], Status.YES, result=NO_FIELDS)
    bench.reply(bench.seals[0], Status.DOUBTED)
    assert logged(bench) == [1, 2]
    bench.reply(bench.seals[3], Status.YES, result=NO_FIELDS)
    assert logged(bench) == [1, 2, 0]


def test_nobody_waits_for_a_flow_that_another_shard_has_taken(bench):
    bench.reply(bench.seals[1], Status.YES, result=NO_FIELDS)
    bench.run(bench.core.drop_partitions([partition_of(bench.seals[0].transaction)], bench.now_ms))
    assert logged(bench) == [1, 2]


def restarted(bench):
    """Crash the shard, and return the decisions in the receipts, which are 1 ms apart."""
    sealed = [msgspec.msgpack.decode(seal.request, type=Decided) for seal in bench.seals]
    bench.sent.clear()
    bench.restart()
    return [replace(one, at_ms=one.at_ms - number) for number, one in enumerate(sealed)]


def answer_fence(bench, decided):
    fence = next(one for one in bench.fences if one.transaction == decided.transaction)
    bench.reply(fence, Status.YES, result=encode(decided))


def test_the_commits_of_a_crashed_shard_keep_their_order_and_precede_new_ones(bench):
    committed = restarted(bench)
    bench.submit("new")
    bench.reply(bench.seals[-1], Status.YES, result=NO_FIELDS)
    for decided in committed:
        assert bench.decisions == []
        answer_fence(bench, decided)
    expected = [bench.id(key) for key in ("third", "second", "k", "new")]
    assert [decided.transaction for decided in bench.decisions] == expected


def test_no_commit_waits_for_a_long_backlog_of_questions(bench, monkeypatch):
    monkeypatch.setattr(in_doubt, "ORDERED_MAX", 2)
    first, *_ = restarted(bench)
    answer_fence(bench, first)
    assert bench.decisions == [first]
