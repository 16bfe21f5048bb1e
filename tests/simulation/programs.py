"""Services that interpret random programs over the whole `State` API.

Values are text with one leading "+" for each migration of the service. Results do not show the
prefix unless it is wrong, so a serial replay on the last release finds any value of an old form.

Keys that begin with "z" are kept by every program. At the serializable services, these are the
`PIECES` of one counter, which differ only while a transaction is half done. Keys that begin with
"q" are quantities, whose values are numbers that no migration changes.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Sequence
from datetime import datetime
from itertools import islice
from math import inf
from typing import Any, NamedTuple, NoReturn, override
from zlib import crc32

from pydantic import BaseModel, ConfigDict

from raytx import (
    Call,
    NotYet,
    Refused,
    SerializableService,
    Service,
    ServiceAudit,
    State,
    TooLittle,
)
from raytx.actors.runtime.migrations.state_migrations import StateMigration
from raytx.app_code.cpu_limit import thread_limit

PIECES = ("z0", "z1")
READS = ("get", "item", "in", "scan", "scan", "scan", "page", "len", "bool", "keys", "items")
WRITES = ("put", "put", "add", "add", "pop", "del", "take", "default", "update", "popitem", "clear")
AMOUNTS = ("q take",) * 4 + ("q add",) * 3
FLOORED = (*AMOUNTS, "q borrow", "q borrow", "q spare", "q force")
QUANTITIES = (*AMOUNTS, *AMOUNTS, "q peek", "q get", "q set", "q pop", "q scan", "refuse")
# These collide with other flows' holds in every way.
ODD_AMOUNTS = (*FLOORED, "q set", "q set", "q pop", "q get", "q scan", "q held")


class Op(NamedTuple):
    kind: str
    key: str
    after: str | None = None
    limit: int | None = None
    reverse: bool = False


class Program(BaseModel):
    ops: list[Op] = []
    salt: int = 0
    # The counter's value according to earlier steps, and the reaction to another value.
    expected: int | None = None
    loops: bool = False
    # Whether the result includes the counter's value.
    tells: bool = True
    # The flow's `tx.now`. No service reads it, but a replay must send it again.
    asked_at: datetime | None = None
    # These fields are for the compensating services.
    owner: str = ""
    mood: str = "yes"


class Result(BaseModel):
    # The simulator sends these as the bodies of events.
    model_config = ConfigDict(json_schema_extra={"examples": [{"digest": 1}, {"digest": 2}]})
    digest: int = 0
    counter: int | None = None


class Receipt(BaseModel):
    transaction: str
    holds: list[str]


class Listing(BaseModel):
    items: dict[str, str] = {}


class ImpossibleStateError(Exception):
    """No serial order has this state, so raytx must never count this error as the app's."""


def draw_ops(draw: random.Random, keys: int) -> list[Op]:
    def key() -> str:
        return draw.choice("aab") + str(draw.randrange(keys))

    kinds = draw.choice((READS, WRITES, WRITES[:4], READS + WRITES, (*READS, *WRITES, "refuse")))
    return [
        Op(
            draw.choice(kinds),
            key(),
            draw.choice((None, None, key())),
            draw.choice((None, 0, 1, 1, 2)),
            draw.random() < 0.5,
        )
        for _ in range(draw.choice((1, 1, 1, 2, 3)))
    ]


def draw_amounts(draw: random.Random, kinds: Sequence[str]) -> list[Op]:
    count = draw.choice((1, 1, 2))
    return [
        Op(draw.choice(kinds), f"q{draw.randrange(2)}", None, draw.choice((0, 1, 2, 3, 4, 4, 6, 9)))
        for _ in range(count)
    ]


def agreed(counters: Iterable[int | None], *, loops: bool) -> int | None:
    """Return the counter's value; raise or loop if its pieces differ."""
    values = set(counters) - {None}
    if len(values) > 1:
        if loops:
            _loop()
        raise ImpossibleStateError(f"half of a transaction: {sorted(values)}")
    return next(iter(values), None)


def _loop() -> NoReturn:
    """Act as an endless loop, except that its time limit passes at once."""
    limit = thread_limit()
    if limit.seconds < inf:
        limit.interrupt()
    raise ImpossibleStateError("an endless loop has no time limit")


def _migrate(key: str, value: Any) -> dict[str, Any]:
    return {key: value if key.startswith("q") else "+" + value}


class _Interpreter:
    def __init__(self, name: str, migrations: int = 0) -> None:
        self.name = name
        self.state_migrations: Sequence[StateMigration] = [_migrate] * migrations
        self.tag = "+" * migrations + "="
        super().__init__()

    def digest(self, *seen: Any) -> int:
        return crc32(repr(seen).replace(f"'{self.tag}", "'").encode()) % 1_000

    def read(self, state: State, key: str) -> str:
        return state.get(key, f"{self.tag}0").removeprefix(self.tag)

    def add(self, state: State, key: str) -> None:
        state[key] = f"{self.tag}{int(self.read(state, key)) + 1}"

    def listing(self, state: State, prefix: str) -> Listing:
        return Listing(
            items={key: str(one).removeprefix(self.tag) for key, one in state.scan(prefix)}
        )

    def interpret(self, state: State, program: Program) -> Result | Refused:
        seen = []
        counters = [program.expected]
        for op in program.ops:
            digest = self.digest(seen, program.salt)
            if op.kind == "look":
                counters.append(int(self.read(state, op.key)))
            elif op.kind == "need":
                if op.key not in state:
                    return Refused("ABSENT", op.key)
            elif op.kind != "refuse":
                seen.append(self._apply(state, op, f"{self.tag}{digest}"))
            elif self.digest(digest, state.get(op.key)) % 2:
                return Refused("ODD", str(digest))
        counter = agreed(counters, loops=program.loops)
        return Result(digest=self.digest(seen), counter=counter if program.tells else None)

    def _apply(self, state: State, op: Op, value: str) -> Any:
        key = op.key
        prefix = op.key[0]

        def take() -> list[Any]:
            taken = list(state.scan(prefix, op.after, 1, reverse=op.reverse))
            for found, _ in taken:
                del state[found]
            return taken

        def peek() -> int | None:
            try:
                return state.take(key, op.limit)
            except TooLittle as short:
                return short.value

        def keeping(remove: Any) -> Any:
            kept = dict(state.scan("z"))
            removed = remove()
            state.update(kept)
            return removed

        operations = {
            "get": lambda: state.get(key),
            "item": lambda: key in state and state[key],
            "in": lambda: key in state,
            "scan": lambda: list(state.scan(prefix, op.after, op.limit, reverse=op.reverse)),
            "page": lambda: list(islice(state.scan("", op.after, reverse=op.reverse), op.limit)),
            "len": lambda: len(state),
            "bool": lambda: bool(state),
            "keys": lambda: list(islice(state, op.limit)),
            "items": lambda: list(islice(state.items(), op.limit)),
            "put": lambda: state.__setitem__(key, value),
            "add": lambda: self.add(state, key),
            "pop": lambda: state.pop(key, None),
            "del": lambda: key in state and state.__delitem__(key),
            "take": take,
            "default": lambda: state.setdefault(key, value),
            "update": lambda: state.update(dict.fromkeys((key, op.after or key), value)),
            "popitem": lambda: keeping(lambda: bool(state) and state.popitem()),
            "clear": lambda: keeping(state.clear),
            "q take": lambda: state.take(key, op.limit),
            "q borrow": lambda: state.take(key, op.limit, floor=-3),
            "q spare": lambda: state.take(key, op.limit, floor=2),
            "q force": lambda: state.take(key, op.limit, floor=None),
            "q peek": peek,
            "q held": lambda: state.held(key) < 0,
            "q add": lambda: state.add(key, op.limit + 1),
            "q get": lambda: state.get(key),
            "q set": lambda: state.__setitem__(key, op.limit),
            "q pop": lambda: state.pop(key, None),
            "q scan": lambda: list(state.scan("q")),
        }
        return operations[op.kind]()


class Machine(_Interpreter, SerializableService):
    def transact_run(self, state: State, program: Program) -> Result | Refused:
        return self.interpret(state, program)

    def query_all(self, state: State, request: Listing) -> Listing:
        return self.listing(state, "")


class Depot(_Interpreter, Service):
    """Runs a program in every handler, and records each hold. Only the holds are visible."""

    commutes = True

    def prepare_run(self, state: State, program: Program) -> Result | Refused | NotYet:
        self._change(state, program, "held")
        return _answer(program)

    def commit_run(self, state: State, program: Program, result: Result) -> None:
        self._change(state, program, "sold")

    def rollback_run(self, state: State, program: Program, result: Result) -> None:
        self._change(state, program, "")
        del state[f"zhold/{program.owner}"]

    def perform_receipt(self, state: State, receipt: Receipt) -> Result:
        key = f"zreceipt/{receipt.transaction}"
        state[key] = state.get(key, self.tag) + str(sorted(receipt.holds))
        return Result()

    def query_holds(self, state: State, request: Listing) -> Listing:
        return self.listing(state, "zhold/")

    @override
    def audit(self, state: State, rows: Iterable[Any], *, purged: bool = False) -> ServiceAudit:
        """Compare each transaction's committed holds with the holds that its code has used."""
        wrong = [f"{key} is {text}" for key, text in state.items() if not text.startswith(self.tag)]
        for key, receipts in self.listing(state, "zreceipt/").items.items():
            holds = self.listing(state, f"zhold/{key.removeprefix('zreceipt/')}/").items
            sold = [hold.rpartition("/")[2] for hold, now in holds.items() if now == "sold"]
            if receipts != str(sold):
                wrong.append(f"{key} is {receipts}, but {sold} were sold")
        return ServiceAudit({}, wrong)

    def _change(self, state: State, program: Program, hold: str) -> None:
        """The checksum shows whether the writes of each earlier handler were atomic."""

        def checksum() -> str:
            return self.tag + str(self.digest(*state.scan("a"), *state.scan("b")))

        if state.get("zsum", checksum()) != checksum():
            raise ImpossibleStateError("half of a handler's writes")
        self.interpret(state, program)
        state["zsum"] = checksum()
        state[f"zhold/{program.owner}"] = self.tag + hold


class Carrier(Service):
    """Books at a provider, which may refuse or never decide."""

    name = "carrier"
    # A void is repeated after this time, for which a schedule would otherwise idle for a minute.
    call_ms_max = 3_000
    keys_kept_ms = 24 * 3_600_000

    async def prepare_run(self, call: Call, program: Program) -> Result | Refused | NotYet:
        return _answer(program)

    async def commit_run(self, call: Call, program: Program, result: Result) -> None: ...

    async def rollback_run(self, call: Call, program: Program, result: Result | None) -> None: ...

    async def prepare_book(self, call: Call, program: Program) -> Result | Refused:
        """Like `run`, for a provider that voids only by its own id."""
        return _answer(program)

    async def commit_book(self, call: Call, result: Result) -> None: ...

    async def rollback_book(self, call: Call, result: Result) -> None: ...

    async def perform_receipt(self, call: Call, receipt: Receipt) -> Result:
        return Result()


def _answer(program: Program) -> Result | Refused | NotYet:
    answers = {"yes": Result(digest=program.salt), "no": Refused("NO"), "never": NotYet("later")}
    return answers[program.mood]
