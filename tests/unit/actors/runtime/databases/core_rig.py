"""The core and the sweeper of a `DatabaseService`, whose jobs a test answers by hand."""

from command_terms import changed
from raytx.actors.runtime.databases.protocol import jobs
from raytx.actors.runtime.databases.protocol.core import DatabaseCore
from raytx.actors.runtime.databases.protocol.sweeper import Sweeper
from raytx.actors.runtime.handlers.suspects import Suspects
from raytx.actors.runtime.steps.work import Work
from raytx.wire.ids import oldest_id
from raytx.wire.messages import Command, Kind
from raytx.wire.step_names import SEAL

OLD = oldest_id(1_000)
YOUNG = oldest_id(2_000)
TICKET = 100
VOTES_MAX = 64


class DatabaseCoreRig:
    def __init__(self, lanes: int = 2, mark: int = 0, **found) -> None:
        self.suspects = Suspects("bank", "run", {}, lambda _: None)
        self.core = DatabaseCore("bank", lanes, TICKET, mark, self.suspects)
        self.sweeper = Sweeper(self.core)
        self.pending = []
        self.replies = []
        self.inquiries = []
        self.shards = {}
        self.sweep(**found)

    @property
    def jobs(self) -> list:
        return [job for _, job, _ in self.pending]

    def send(self, txn, kind=Kind.PREPARE, operation="add", position=0, execution=1, **more):
        command = Command(
            txn,
            f"s{position}",
            kind,
            attempt=1,
            epoch=1,
            operation=operation,
            execution=execution,
            position=position,
        )
        command = changed(command, **more)
        self._call(self.sweeper.handle, [Work(command, self.shards.get(txn, "shard"))])

    def answer(self, kind: type, result=None) -> None:
        found = next(one for one in self.pending if isinstance(one[1], kind))
        self.pending.remove(found)
        self._call(found[2], result)

    def begin(self, txn, **more) -> None:
        self.send(txn, **more)
        self.answer(jobs.Begin, jobs.BeginResult(None, 0))

    def step(self, txn, **more) -> None:
        self.begin(txn, **more)
        self.answer(jobs.Run, jobs.Answer(b"first"))

    def vote(self, txn) -> None:
        self.step(txn)
        self.send(txn, operation=SEAL, position=1)
        self.answer(jobs.Seal)

    def tick(self, after_ms: int) -> None:
        self.core.now_ms += after_ms
        self._call(self.sweeper.tick)

    def free_lanes(self, after_ms: int) -> None:
        self.core.now_ms += after_ms
        self._call(self.core.lanes.make_room)

    def sweep(self, votes=(), tickets=(), top=0, **more) -> None:
        self.core.now_ms += 1_000
        self._call(self.sweeper.sweep)
        found = jobs.Surveyed(dict.fromkeys(votes, 0), [*tickets], top, VOTES_MAX, **more)
        self.answer(jobs.Survey, found)

    def fail_survey(self) -> None:
        self._call(self.sweeper.sweep)
        self.answer(jobs.Survey, jobs.Failure(jobs.FailureCause.UNREACHABLE, "", "it is down"))

    def _call(self, function, *arguments) -> None:
        function(*arguments)
        effects = self.core.take_effects()
        self.sweeper.note_sent(effects.replies)
        self.pending += effects.jobs
        self.replies += [one.reply for one in effects.replies]
        self.inquiries += effects.inquiries
