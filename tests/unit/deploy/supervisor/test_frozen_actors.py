import pytest

from raytx.deploy.record import START_S_MAX
from raytx.deploy.supervisor.frozen_actors import FrozenActors

HOSTS = {"log": "one", "payment": "one", "shard": "two", "mail": "three", "stock": "three"}


def frozen_after(seconds, silent, *, passed_s=1, slowdown=1, known=HOSTS):
    actors = FrozenActors(stuck_after_s=10, every_s=1)
    actors.look(known, 1, 1)
    pulses = HOSTS | dict.fromkeys(silent)
    return sorted([actors.look(pulses, passed_s, slowdown) for _ in range(seconds)][-1])


@pytest.mark.parametrize("name", ["payment", "shard"])
def test_an_actor_is_frozen_just_after_its_own_watchdog_would_have_acted(name):
    assert frozen_after(10, [name]) == []
    assert frozen_after(11, [name]) == [name]


def test_silence_does_not_count_while_the_machine_may_be_suspended():
    assert frozen_after(100, HOSTS) == []
    assert frozen_after(100, ["mail", "stock"]) == []
    assert frozen_after(100, ["payment"], passed_s=20) == []


def test_an_overloaded_machine_gives_an_actor_longer():
    assert frozen_after(43, ["payment"], slowdown=4) == []
    assert frozen_after(44, ["payment"], slowdown=4) == ["payment"]


def test_an_actor_that_has_never_answered_gets_the_time_of_a_start_as_well():
    limit_s = 11 + int(START_S_MAX)
    assert frozen_after(limit_s - 1, ["payment"], known={"log": "one"}) == []
    assert frozen_after(limit_s, ["payment"], known={"log": "one"}) == ["payment"]


def test_an_actor_that_has_served_needs_no_first_pulse():
    actors = FrozenActors(stuck_after_s=10, every_s=1)
    actors.note_started(HOSTS)
    assert [actors.look(HOSTS | {"payment": None}, 1, 1) for _ in range(11)][-1] == ["payment"]


@pytest.mark.parametrize("between", [HOSTS, {"log": "one"}], ids=["answers", "restarts"])
def test_an_answer_or_a_restart_begins_the_count_again(between):
    actors = FrozenActors(stuck_after_s=10, every_s=1)
    silence = [HOSTS | {"payment": None}] * 10
    assert not any(actors.look(pulses, 1, 1) for pulses in [HOSTS, *silence, between, *silence])
