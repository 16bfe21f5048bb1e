"""A status can be read whichever release has sent it, and is sent as a map."""

from msgspec.msgpack import decode, encode

from raytx.wire.statuses import (
    ActorStatus,
    LoggedSchedule,
    NoRateLimit,
    OwnLockWait,
    RecentDecision,
    read_status,
    status_fields,
)

WAIT = {"transaction": "a", "step": "pay", "key": None, "holder": "b", "since_ms": 5}


def test_the_fields_that_an_earlier_release_lacks_are_empty():
    status = read_status({"name": "service-a", "lock_waits": [WAIT], "database": {"name": "shop"}})
    assert status.breakers == {}
    assert status.serving_ms is None
    assert status.rate_limit.waiting == 0
    assert (status.lock_waits[0].stands_aside, status.database.warnings) == (False, [])


def test_the_additions_of_a_later_release_are_left_out():
    undone = {"name": "pay", "code": "", "count": 1, "at_ms": 2, "example": "", "cause": 99}
    sent = {
        "mood": "calm",
        "lock_waits": [WAIT | {"mode": "shared"}],
        "recent_decisions": {"pay": [[1, "", "a", "more"]]},
        "undone": [undone],
    }
    status = read_status(sent)
    assert status.lock_waits == read_status({"lock_waits": [WAIT]}).lock_waits
    assert status.recent_decisions == {"pay": [RecentDecision(1, "", "a")]}
    assert status.undone[0].cause == 99


def test_only_the_given_fields_are_sent():
    own = status_fields(
        lock_waits=[OwnLockWait(**WAIT)],
        rate_limit=NoRateLimit(),
        recent_decisions={"pay": [RecentDecision(1, "", "a")]},
    )
    expected = {"lock_waits": [WAIT], "rate_limit": {}, "recent_decisions": {"pay": [[1, "", "a"]]}}
    assert decode(encode(own)) == expected


def test_a_schedule_is_sent_with_the_names_of_its_fields():
    sent = encode(status_fields(schedule_states=[LoggedSchedule("payouts", "0 2 * * *", 7)]))
    assert decode(sent)["schedule_states"][0]["through_ms"] == 7
    assert decode(sent, type=ActorStatus).schedule_states[0].name == "payouts"
