"""How many lanes a service uses on a server, or behind a pooler, that has few connections."""

import pytest

from raytx.actors.runtime.databases.protocol.jobs import ServerRoom, Vacancies
from raytx.actors.runtime.databases.protocol.room import (
    PROBE_MS,
    RESERVE,
    SHORTAGE_MS,
    LaneRoom,
    LaneUse,
)

POOLER = ServerRoom(is_pooled=True)
MYSQL = ServerRoom()


class RoomRig:
    def __init__(self, *, is_chosen=False):
        self.room = LaneRoom(16)
        self.room.is_chosen = is_chosen
        self.use = LaneUse()
        self.room.look = lambda: self.use
        self.now_ms = 0

    @property
    def lanes(self):
        return self.room.allowance.lanes

    def survey(self, server, connected, after_ms=1_000, took_ms=0, **use):
        self.now_ms += after_ms
        self.use = self.use._replace(connected=connected, **use)
        self.room.begin_survey(self.now_ms)
        self.now_ms += took_ms
        self.room.note_survey(server, self.now_ms)
        return self.lanes

    def fail_logins(self, running, failures):
        """Let the logins of a burst fail one by one, before any of the others has succeeded."""
        for failed in range(1, failures + 1):
            self.room.note_shortage(running - failed, self.now_ms)


def server(free, services=1):
    return ServerRoom(vacancies=(Vacancies(1_000, 1), Vacancies(free, services)))


@pytest.mark.parametrize(
    ("connected", "free", "services", "lanes"),
    [
        (0, 90, 3, 16),
        (1, 12, 1, 9),
        (1, 12, 2, 5),
        (9, RESERVE, 1, 9),
        (9, 1, 1, 6),
        (1, 0, 1, 2),
        # A busy service gets what idle ones leave, but all of them together leave a reserve.
        (9, 5, 20, 10),
        (9, 0, 20, 8),
    ],
)
def test_the_services_share_what_is_free_beyond_the_reserve(connected, free, services, lanes):
    assert RoomRig().survey(server(free, services), connected) == lanes


def test_a_lane_that_connects_during_a_survey_does_not_take_the_reserve():
    rig = RoomRig()
    rig.room.begin_survey(0)
    rig.use = LaneUse(connected=8)
    rig.room.note_survey(server(12), 0)
    assert rig.lanes == 8


def test_a_chosen_number_is_kept_until_a_login_finds_no_room():
    rig = RoomRig(is_chosen=True)
    assert rig.survey(server(0), connected=16) == 16
    assert not rig.room.allowance.is_full
    rig.use = LaneUse(connected=12)
    rig.room.note_shortage(12, rig.now_ms)
    assert rig.lanes == 8
    assert {rig.survey(server(RESERVE), connected=8) for _ in range(30)} == {8}
    assert rig.survey(server(8), connected=8, after_ms=SHORTAGE_MS) == 16


@pytest.mark.parametrize(("room", "lanes"), [(12, 8), (6, 3), (3, 2), (2, 2), (1, 1), (0, 0)])
def test_a_burst_of_failed_logins_gives_the_reserve_back_once(room, lanes):
    rig = RoomRig()
    rig.fail_logins(running=16, failures=16 - room)
    assert rig.lanes == lanes
    assert rig.survey(MYSQL, connected=lanes) == max(lanes, 1)


@pytest.mark.parametrize("unknown", [MYSQL, POOLER])
def test_an_unknown_limit_is_approached_again_one_lane_at_a_time(unknown):
    rig = RoomRig()
    rig.fail_logins(running=16, failures=4)
    lanes = [rig.survey(unknown, connected=8) for _ in range(20)]
    assert lanes == [8] * 9 + [*range(9, 17)] + [16] * 3


def test_a_connection_that_is_not_for_a_step_gets_room_too():
    rig = RoomRig()
    assert rig.survey(MYSQL, connected=12, shortages=1) == 8
    assert rig.survey(MYSQL, connected=8, after_ms=SHORTAGE_MS) == 9


def test_a_pool_is_probed_after_growth_and_while_the_service_is_busy():
    rig = RoomRig()
    probes = []
    for connected, after_ms in [(1, 1), (2, PROBE_MS), (9, 1), (9, 1), (9, PROBE_MS), (10, 1)]:
        rig.survey(POOLER, connected, after_ms)
        probes.append(rig.room.allowance.probes)
    assert probes == [0, 0, 1, 1, 2, 3]


def test_a_restart_of_the_server_is_no_shortage():
    rig = RoomRig()
    rig.fail_logins(running=3, failures=3)
    rig.use = LaneUse(shortages=5)
    rig.room.note_outage()
    assert rig.survey(MYSQL, connected=0) == 16


@pytest.mark.parametrize(
    ("kind", "usual_ms", "took_ms", "lanes"),
    [(POOLER, 5, 1_000, 16), (POOLER, 5, 900, 1), (POOLER, 800, 1_500, 1), (MYSQL, 5, 1_000, 1)],
)
def test_a_pooler_that_has_stalled_every_connection_was_not_full(kind, usual_ms, took_ms, lanes):
    rig = RoomRig()
    rig.survey(kind, connected=1, took_ms=usual_ms)
    rig.fail_logins(running=16, failures=15)
    assert rig.survey(kind, connected=1, took_ms=took_ms, shortages=1) == lanes


@pytest.mark.parametrize(("free", "lanes"), [(1, 9), (50, 9), (0, 5)])
def test_refused_logins_close_nothing_unless_the_server_is_full(free, lanes):
    rig = RoomRig()
    assert rig.survey(server(free), connected=9, refusal="the password has expired") == lanes
    assert rig.survey(server(50), connected=lanes, refusal="") == 16


def test_refused_logins_close_no_connection_of_a_query_either():
    rig = RoomRig()
    rig.survey(server(RESERVE), connected=9, refusal="the password has expired")
    assert not rig.room.allowance.is_full
