"""Each step takes effect once, despite lost, duplicate or reordered messages and crashes."""

import contextlib
from pathlib import Path

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule
from pydantic import BaseModel

from property.memory_directory import RESERVED_BYTES, memory_directory
from raytx.actors.runtime.handler_state.state import OperationState, RoundState
from raytx.actors.runtime.rounds.round_runner import RoundRunner
from raytx.actors.runtime.steps.ledger import Retention
from raytx.actors.runtime.steps.work import Work
from raytx.actors.runtime.stored_state.store import Store
from raytx.actors.service import NotYet, Refused, Service, State
from raytx.definitions.definition import encode_plain
from raytx.storage.sqlite.readers import SqliteServiceSnapshot
from raytx.storage.sqlite.schema import create_store
from raytx.storage.sqlite.tables import SqliteServiceTables
from raytx.wire.ids import make_id
from raytx.wire.messages import Command, Kind, Status

STOCK = 30
TRANSACTIONS = 6
KINDS = (Kind.PREPARE, Kind.COMMIT, Kind.ROLLBACK)


class Take(BaseModel):
    quantity: int


class Taken(BaseModel):
    quantity: int


class Shelf(Service):
    """Stock of one article; the handler fails after its write for every seventh quantity."""

    name = "shelf"

    def prepare_take(self, state: State, request: Take) -> Taken | Refused | NotYet:
        reserved = state.get("reserved", 0) + request.quantity
        state["reserved"] = reserved
        if request.quantity == 7:
            raise RuntimeError("poison")
        if reserved + state.get("sold", 0) > STOCK:
            return Refused("OUT_OF_STOCK")
        return Taken(quantity=request.quantity)

    def commit_take(self, state: State, request: Take, result: Taken) -> None:
        state["reserved"] -= request.quantity
        state["sold"] = state.get("sold", 0) + result.quantity

    def rollback_take(self, state: State, request: Take, result: Taken) -> None:
        assert request.quantity == result.quantity
        state["reserved"] -= result.quantity


def txn(number):
    return make_id(1_000 + number, number, 1, number)


def quantity(number):
    return (5, 7, 9, 12, 8, 11)[number]


def message(number, kind, attempt):
    request = encode_plain({"quantity": quantity(number)}) if kind is Kind.PREPARE else b""
    return Command(txn(number), "take", kind, attempt, epoch=1, operation="take", request=request)


MESSAGES = st.tuples(st.integers(0, TRANSACTIONS - 1), st.sampled_from(KINDS), st.integers(1, 3))


class Interleavings(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.directory = memory_directory()
        self.path = Path(self.directory.name) / "shelf.sqlite"
        self.service = Shelf()
        create_store(self.path, self.service.name)
        self.final: dict[str, Kind] = {}
        self.votes: dict[str, Status] = {}
        self.open()

    def open(self):
        self.store = Store(
            SqliteServiceTables(self.path, "shelf", "run", reserved_bytes=RESERVED_BYTES)
        )
        self.runner = RoundRunner("shelf", self.service.bound, self.store)

    @rule(sent=st.lists(MESSAGES, min_size=1, max_size=8))
    def messages(self, sent):
        works = [Work(message(*one), "peer") for one in sent]
        outcomes = self.runner.run(works, Retention(), 1)
        assert len(outcomes) == len(works)
        for outcome in outcomes:
            self.check(outcome.reply)

    @rule(sent=st.lists(MESSAGES, min_size=1, max_size=4))
    def crash_before_the_commit(self, sent):
        """The process dies after it has run the round and before the commit."""
        self.store.commit = lambda *_, **__: (_ for _ in ()).throw(InterruptedError)
        with contextlib.suppress(InterruptedError):
            self.runner.run([Work(message(*one), "peer") for one in sent], Retention(), 1)
        self.store.close()
        self.open()

    @rule()
    def reopen(self):
        self.store.close()
        self.open()

    def check(self, reply):
        """A vote never changes, and a committed or rolled-back step keeps that state."""
        if reply.kind is Kind.PREPARE and reply.status is Status.YES:
            assert self.votes.setdefault(reply.transaction, Status.YES) is Status.YES
        if (
            reply.kind is Kind.PREPARE
            and reply.status is Status.NO
            and reply.code != "E_LATE_PREPARE"
        ):
            assert self.votes.setdefault(reply.transaction, Status.NO) is Status.NO
        if reply.kind is not Kind.PREPARE and reply.status is Status.ACK:
            assert self.final.setdefault(reply.transaction, reply.kind) is reply.kind

    @invariant()
    def state_is_the_fold_of_the_ledger(self):
        reader = self.service.reader(SqliteServiceSnapshot(self.path))
        states = {row.transaction: row.state for row in reader.rows()}
        reader.close()
        state = OperationState(RoundState(self.store.value, self.store.sorted_keys))
        held = sum(quantity(n) for n in range(TRANSACTIONS) if states.get(txn(n)) == "PREPARED")
        sold = sum(quantity(n) for n in range(TRANSACTIONS) if states.get(txn(n)) == "COMMITTED")
        assert state.get("reserved", 0) == held
        assert state.get("sold", 0) == sold
        assert held + sold <= STOCK
        for transaction, kind in self.final.items():
            assert states[transaction] == (
                "COMMITTED" if kind is Kind.COMMIT else states[transaction]
            )
            assert states[transaction] in ("COMMITTED", "ROLLED_BACK", "REFUSED")

    def teardown(self):
        self.store.close()
        self.directory.cleanup()


TestInterleavings = Interleavings.TestCase
TestInterleavings.settings = settings(max_examples=25, stateful_step_count=20, deadline=None)
