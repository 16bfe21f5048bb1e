"""The limits of the core hold exactly: the last allowed value passes, and the next one does not."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raytx.limits import REQUEST_BYTES_MAX
from raytx.orchestrator.core.load import admission
from raytx.orchestrator.core.recovery import operator_actions, recovery
from raytx.orchestrator.core.recovery.operator_actions import check_act
from raytx.orchestrator.core.recovery.recovery import ACTIVE_MS, INTERVAL_MS, RecoveryQueue
from raytx.orchestrator.core.state.not_yet import RECORD_AFTER_MS, RECORD_EVERY_MS
from raytx.wire.messages import Status
from raytx.wire.records import Parked
from unit.orchestrator.core.coordinator_bench import CoreBench, commands, saga, step


@pytest.mark.parametrize("field", ["who", "reason", "step"])
def test_the_texts_of_an_action_are_limited(field: str) -> None:
    limit = getattr(operator_actions, f"{field.upper()}_CHARS_MAX")
    texts = ("x", "x" * limit, "x" * (limit + 1), 7, "\ud800", "\a", "a\nb")
    problems = [check_act(**{"who": "ann", "reason": "", field: text}) for text in texts]
    expected = [None, None, *[field] * 4, None if field == "reason" else field]
    assert [problem and problem.partition(":")[0] for problem in problems] == expected


@pytest.mark.parametrize("excess", [0, 1])
def test_a_request_may_have_the_maximum_size(excess: int) -> None:
    # The map, its key and the string's header take 8 bytes.
    request = {"a": "x" * (REQUEST_BYTES_MAX - 8 + excess)}
    effects = CoreBench(saga(step("a", request=lambda _: request))).begun()
    assert [len(one.request) for one in commands(effects)] == [REQUEST_BYTES_MAX] * (1 - excess)


def test_the_delay_after_an_overload_grows_with_the_open_transactions() -> None:
    assert [admission.retry_after_ms(count) for count in (0, 54, 56, 1_000)] == [10, 10, 11, 200]


def test_recovery_resumes_more_only_when_others_have_ended_or_stalled(monkeypatch) -> None:
    monkeypatch.setattr(recovery, "ACTIVE_MAX", 3)
    monkeypatch.setattr(recovery, "CHUNK_MAX", 2)
    queue = RecoveryQueue()
    undecided = SimpleNamespace(decided=None)
    ended = {1}
    queue.add(
        SimpleNamespace(txn=SimpleNamespace(deadline_ms=ms), stored=undecided)
        for ms in range(9, -1, -1)
    )

    def resumed(now_ms: int) -> list[int]:
        taken = queue.take(now_ms, lambda txn: txn.deadline_ms not in ended)
        return [one.txn.deadline_ms for one in taken]

    assert [resumed(ms) for ms in (0, INTERVAL_MS - 1, INTERVAL_MS, 100)] == [[0, 2], [], [3], []]
    ended.add(3)
    assert [resumed(ms) for ms in (200, ACTIVE_MS - INTERVAL_MS, ACTIVE_MS)] == [[4], [], [5, 6]]


def test_a_wait_is_recorded_after_a_second_and_a_new_reason_after_a_minute() -> None:
    bench = CoreBench(saga(deadline_ms=10**6))
    (prepare,) = commands(bench.begun())
    began_ms = bench.now_ms
    recorded = []
    for ms in (0, RECORD_AFTER_MS, *(RECORD_AFTER_MS + RECORD_EVERY_MS + n for n in (-1, 0))):
        bench.now_ms = began_ms + ms
        recorded += bench.reply(prepare, Status.NOT_YET, message=str(ms)).records
    assert recorded == [
        Parked.wait(prepare.transaction, "a", began_ms, reason=str(ms), service="A")
        for ms in (RECORD_AFTER_MS, RECORD_AFTER_MS + RECORD_EVERY_MS)
    ]
