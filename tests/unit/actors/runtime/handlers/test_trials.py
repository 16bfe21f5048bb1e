"""After repeated crashes of a process with several services, each suspect runs alone."""

import asyncio

from raytx.actors.runtime.handlers.trials import ALONE_S_MAX, QUIET_S, TRIAL_S_MAX, CrashTrials
from raytx.actors.runtime.steps import ledger
from raytx.actors.runtime.steps.work import Handled, Work
from raytx.wire.messages import Command, Kind, Status
from unit.waiting import in_virtual_time


class TrialsRig:
    def __init__(self, **suspects):
        self.trials = CrashTrials(suspects)
        self.works = {}
        self._ran = []
        for service, transactions in suspects.items():
            self.trials.note_opened(service, [(one, "step") for one in transactions])
        self.trials.note_serving()

    def send(self, *transactions, kind=Kind.PREPARE, **more):
        for one in transactions:
            self.works[one] = Work(Command(one, "step", kind, 1, 1, "run", **more), "shard")
            self.trials.admit([self.works[one]], self._ran.extend)

    def reply(self, transaction, status):
        work = self.works[transaction]
        self.trials.note_replies([Handled(work, ledger.answer(work.command, status))])

    async def ran(self, after_s=0.0):
        await asyncio.sleep(after_s)
        await asyncio.sleep(0)
        return "".join(work.command.transaction for work in self._ran)


@in_virtual_time
async def test_without_suspects_work_waits_only_until_every_service_has_opened():
    trials = CrashTrials(["east", "west"])
    trials.note_opened("east", [])
    assert not trials.is_over
    trials.note_opened("west", [])
    assert trials.is_over


@in_virtual_time
async def test_the_suspects_of_all_services_are_tried_before_anybody_else():
    rig = TrialsRig(east="a", west="b")
    rig.send("x", "b", "a", "y")
    rig.reply("b", Status.WORKING)
    assert await rig.ran(ALONE_S_MAX - 1) == "b"
    rig.reply("b", Status.ERROR)
    assert await rig.ran() == "ba"
    rig.reply("a", Status.YES)
    assert await rig.ran() == "baxy"
    assert rig.trials.is_over


@in_virtual_time
async def test_a_suspect_keeps_its_trial_while_its_flow_runs_again():
    rig = TrialsRig(east="a")
    rig.send("a", "x")
    rig.reply("a", Status.DOUBTED)
    rig.send("a")
    assert await rig.ran(2 * QUIET_S) == "aa"


@in_virtual_time
async def test_locks_are_freed_during_a_trial():
    rig = TrialsRig(east="a")
    rig.send("a")
    rig.send("x", kind=Kind.COMMIT, execution=1)
    rig.send("y", kind=Kind.COMMIT)
    assert await rig.ran() == "ax"


@in_virtual_time
async def test_a_suspect_that_never_comes_or_never_ends_holds_nobody_up_for_good():
    rig = TrialsRig(east="abc")
    rig.send("a", "b")
    assert await rig.ran(TRIAL_S_MAX - 0.1) == "a"
    assert await rig.ran(0.2) == "ab"
    rig.reply("b", Status.YES)
    rig.send("x")
    assert await rig.ran(QUIET_S - 0.1) == "ab"
    assert await rig.ran(0.2) == "abx"


@in_virtual_time
async def test_a_slow_suspect_lets_the_others_pass_but_not_the_next_suspect():
    rig = TrialsRig(east="a", west="b")
    rig.send("a", "b", "x")
    assert await rig.ran(2 * ALONE_S_MAX) == "ax"
    rig.reply("a", Status.YES)
    rig.send("y")
    assert await rig.ran() == "axb"
