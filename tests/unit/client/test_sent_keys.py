"""A client dates only the submits that repeat a key which may have reached a deployment."""

from types import SimpleNamespace

import pytest

from raytx.client import sent_keys
from raytx.client.sent_keys import SentKeys
from raytx.orchestrator.wire.messages import SubmitRequest


@pytest.fixture
def clock():
    return SimpleNamespace(now_s=10)


@pytest.fixture
def keys(clock) -> SentKeys:
    return SentKeys(lambda: clock.now_s, lambda: 1_000 * clock.now_s)


def submit(key="k", number=1) -> SubmitRequest:
    return SubmitRequest(number, key, "s", input=b"", duration_ms=0)


def dates(keys, *requests) -> list[tuple[int, int]]:
    return [(sent.age_ms, sent.first_sent_ms) for sent in keys.send(requests)]


def test_every_repeat_has_the_first_send(keys, clock) -> None:
    assert dates(keys, submit(), submit()) == [(0, 0), (1, 10_000)]
    clock.now_s += 2
    assert dates(keys, submit(number=2), submit("other")) == [(2_001, 10_000), (0, 0)]


def test_a_submit_without_a_connection_is_not_sent(keys) -> None:
    keys.is_connected = False
    assert dates(keys, submit(), submit()) == [(0, 0), (0, 0)]


@pytest.mark.parametrize(("numbers", "is_forgotten"), [([1], True), ([1, 2], False), ([2], False)])
def test_a_refused_key_is_forgotten_unless_another_request_had_it(keys, numbers, is_forgotten):
    keys.send(submit(number=number) for number in numbers)
    keys.withdraw(submit())
    assert (dates(keys, submit(number=3)) == [(0, 0)]) is is_forgotten


def test_only_recent_keys_are_remembered(keys, monkeypatch) -> None:
    monkeypatch.setattr(sent_keys, "KEYS_MIN", 2)
    keys.send(map(submit, "abcde"))
    assert [age_ms for age_ms, _ in dates(keys, *map(submit, "edcb"))] == [1, 1, 1, 0]
