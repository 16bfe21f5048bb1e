"""Flows that wait for one row let the others pass, and never at the price of a second charge."""

import pytest

from raytx.actors.runtime.databases.protocol import jobs
from raytx.actors.runtime.databases.protocol.crowds import QUEUED_MS_MAX, STUCK_MS
from raytx.actors.runtime.databases.protocol.sweeper import TICK_MS
from raytx.wire.direct_steps import Direct, DirectTerms
from raytx.wire.ids import oldest_id
from raytx.wire.messages import Kind, Status
from raytx.wire.receipt_names import OrderName
from unit.actors.runtime.databases.core_rig import DatabaseCoreRig

IDS = [oldest_id(1_000 * number) for number in range(1, 101)]
STRANGER = 99
DIRECT = {"direct": DirectTerms(OrderName("order").encode(), "key", int(Direct.PREPARE))}
STYLES = pytest.mark.parametrize("style", [{}, DIRECT], ids=["transact", "direct"])
PROGRAM = f"{jobs.ANOTHER_PROGRAM} (1)"


class SaleRig(DatabaseCoreRig):
    """All steps but the stranger's wait for one row. Its holder is given at each tick."""

    def order(self, numbers, request=b"popular", **more):
        for number in numbers:
            self.send(IDS[number], request=request or b"%d" % number, **more)

    @property
    def running(self):
        live = filter(self.core.is_live, self.core.lanes.by_lane.values())
        return sorted(IDS.index(entry.transaction) for entry in live)

    def wait(self, for_ms, holder=None):
        """Without a `holder`, the row changes hands at every tick."""
        for _ in range(for_ms // TICK_MS):
            self.tick(TICK_MS)
            tickets = [entry.ticket for entry in self.core.lanes.by_lane.values()]
            blocker = holder or f"holder at {self.core.now_ms}"
            if any(isinstance(job, jobs.FindWaits) for job in self.jobs):
                waits = {ticket: [blocker] for ticket in tickets if ticket != blocker}
                stranger = [one for one in self.core.entries.values() if one.request[1] == b"other"]
                for entry in stranger:
                    waits.pop(entry.ticket, None)
                self.answer(jobs.FindWaits, waits)
            self.free_lanes(0)
            while any(isinstance(job, jobs.Finish) for job in self.jobs):
                self.answer(jobs.Finish, jobs.Finished(0))

    @property
    def reruns(self):
        doubted = (reply for reply in self.replies if reply.status is Status.DOUBTED)
        return sorted(IDS.index(reply.transaction) for reply in doubted)

    @property
    def wounded(self):
        wounds = (one for one in self.inquiries if one.wound and one.is_for_connection)
        return sorted({IDS.index(one.transaction) for one in wounds})


@STYLES
def test_the_waiters_for_a_stuck_row_keep_a_quarter_of_the_lanes(style):
    rig = SaleRig(8)
    rig.order(range(20), request=None, **style)
    rig.order([STRANGER], b"other", **style)
    rig.wait(1_000, PROGRAM)
    assert rig.running == [0, 1, STRANGER]


def test_a_direct_step_gives_way_without_using_an_attempt():
    rig = SaleRig(8)
    rig.order(range(20), **DIRECT)
    rig.wait(1_000, PROGRAM)
    assert {reply.status for reply in rig.replies} == {Status.WORKING}
    excused = {IDS.index(reply.transaction) for reply in rig.replies if reply.is_excused}
    assert excused == set(range(2, 20))


@STYLES
@pytest.mark.parametrize("lanes", [4, 8, 16])
def test_a_line_frees_one_lane_for_a_stranger_who_is_kept_waiting(style, lanes):
    rig = SaleRig(lanes)
    rig.order(range(40), **style)
    rig.wait(2_000)
    assert rig.running == [*range(lanes)]
    rig.order([STRANGER], b"other", **style)
    rig.wait(QUEUED_MS_MAX - TICK_MS)
    assert STRANGER not in rig.running
    rig.wait(2 * TICK_MS)
    assert rig.running == [*range(lanes - 1), STRANGER]


@STYLES
def test_a_stranger_is_found_behind_orders_whose_requests_all_differ(style):
    rig = SaleRig(16)
    rig.order(range(60), request=None, **style)
    rig.order([STRANGER], b"other", **style)
    rig.wait(QUEUED_MS_MAX + 10 * TICK_MS)
    assert STRANGER in rig.running
    assert len(rig.reruns) == len(set(rig.reruns))


@pytest.mark.parametrize("holder", [None, PROGRAM], ids=["popular", "stuck"])
def test_a_flow_that_has_called_a_provider_never_gives_way(holder):
    rig = SaleRig(8)
    rig.order(range(4))
    rig.order(range(4, 20), has_called=True)
    rig.order([STRANGER], b"other")
    rig.wait(2_000, holder)
    assert set(rig.running) >= {4, 5, 6, 7, STRANGER}
    assert set(rig.reruns) <= {0, 1, 2, 3}


@pytest.mark.parametrize("lanes", [2, 3, 16])
def test_the_next_free_lane_goes_to_a_stranger_even_if_nobody_can_give_way(lanes):
    rig = SaleRig(lanes)
    rig.order(range(40), has_called=True)
    rig.order([STRANGER], b"other")
    rig.wait(STUCK_MS + QUEUED_MS_MAX)
    rig.send(IDS[0], Kind.ROLLBACK)
    rig.answer(jobs.Finish, jobs.Finished(0))
    assert rig.running == [*range(1, lanes), STRANGER]


@pytest.mark.parametrize("may_interrupt", [False, True])
def test_a_request_that_cannot_be_cancelled_keeps_its_lane_until_its_timeout(may_interrupt):
    rig = SaleRig(2)
    rig.core.lanes.may_interrupt = may_interrupt
    for number in (1, 0):
        rig.begin(IDS[number])
    rig.order([2])
    rig.wait(2 * STUCK_MS, PROGRAM)
    assert (1 in rig.running) != may_interrupt
    rig.answer(jobs.Run, jobs.Failure(jobs.FailureCause.LOCKED, "", "lock timeout"))
    assert 1 not in rig.running


@pytest.mark.parametrize(
    ("holds_nothing", "holder", "wounded"),
    [
        (True, "first", []),
        (False, "first", [1]),
        (False, PROGRAM, [1]),
        (False, "another raytx service", [1, 2, 3]),
    ],
)
def test_only_a_possible_deadlock_wounds_for_a_lane(holds_nothing, holder, wounded):
    """The first flow is idle here, and the next two wait for a row after their calls."""
    rig = SaleRig(3)
    rig.step(IDS[1])
    rig.order([2, 3], has_called=True)
    rig.order([0], holds_nothing_else=holds_nothing)
    for _ in range(3):
        rig.tick(TICK_MS)
        blocker = rig.core.entries[IDS[1]].ticket if holder == "first" else holder
        waits = {rig.core.entries[IDS[number]].ticket: [blocker] for number in (2, 3)}
        rig.answer(jobs.FindWaits, waits)
    assert rig.wounded == wounded
