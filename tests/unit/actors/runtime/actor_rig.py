"""The service actor without Ray, and messages for it."""

import asyncio
from typing import override

import msgspec
import pytest
from pydantic import BaseModel

from raytx.actors.runtime.process import ServiceProcess
from raytx.actors.runtime.providers.async_calls import CallsOnSameLoop, CallThread
from raytx.actors.runtime.service_actor import ServiceActor
from raytx.actors.service import Call, Refused, Service, State
from raytx.application.app import App
from raytx.application.participant import ParticipantSpec
from raytx.definitions.definition import encode_plain
from raytx.definitions.settings import make_settings
from raytx.errors import ErrorCode, IndefiniteError
from raytx.storage.data_directory import DataDirectory
from raytx.storage.engines import place_at
from raytx.storage.sqlite.schema import create_store
from raytx.wire.ids import make_id
from raytx.wire.log_messages import RedoReply
from raytx.wire.messages import Command, CommandBundle, Kind, Reply, ReplyBundle, Status
from raytx.wire.records import encode

P = Kind.PREPARE
C = Kind.COMMIT
R = Kind.ROLLBACK


class Hold(BaseModel):
    amount: int


class Held(BaseModel):
    left: int


class Purse(Service):
    """Holds amounts; its slow operation first waits for a gate to open."""

    name = "purse"

    def __init__(self) -> None:
        super().__init__()
        self.asked = 0
        self.gate = asyncio.Event()

    def prepare_hold(self, state: State, request: Hold) -> Held | Refused:
        state["held"] = state.get("held", 0) + request.amount
        return Held(left=100 - state["held"])

    def commit_hold(self, state: State, request: Hold, result: Held) -> None:
        assert result.left <= 100
        state["held"] -= request.amount
        state["spent"] = state.get("spent", 0) + request.amount

    def rollback_hold(self, state: State, request: Hold, result: Held) -> None:
        assert result.left <= 100
        state["held"] -= request.amount

    async def ask_slow(self, request: Hold) -> int:
        self.asked += 1
        await self.gate.wait()
        if request.amount == 13:
            raise ConnectionError("nobody there")
        if request.amount == 14:
            raise asyncio.CancelledError
        return request.amount

    def prepare_slow(self, state: State, request: Hold, answer: int) -> Held:
        assert request.amount == answer
        state["slow"] = state.get("slow", 0) + 1
        return Held(left=answer)

    def commit_slow(self, state: State, request: Hold, result: Held) -> None: ...

    def rollback_slow(self, state: State, request: Hold, result: Held) -> None: ...

    async def prepare_lend(self, call: Call, request: Hold) -> Held | Refused:
        self.asked += 1
        await self.gate.wait()
        return Held(left=request.amount) if self.asked > 1 else Refused("LATER")

    async def commit_lend(self, call: Call, request: Hold, result: Held) -> None: ...

    async def rollback_lend(self, call: Call, request: Hold, result: Held | None) -> None: ...


purse = Purse()
app = App([purse], [])


class Owner:
    """A fake for the log and the shards, which serves decisions and records registrations."""

    def __init__(self) -> None:
        self.registered: list[tuple[str, int]] = []
        self.refusal = ""
        self.silent = 0
        self.decisions: dict[str, Kind] = {}
        self.retention = ()
        self.asked: list[str] = []
        self.answered = asyncio.Event()

    async def redo(self, *_):
        return RedoReply([], 0, [])

    async def register(self, name, uuid, sequence):
        assert name == "purse"
        if self.silent:
            self.silent -= 1
            raise IndefiniteError(ErrorCode.UNREACHABLE, "no log")
        self.registered.append((uuid, sequence))
        return self.refusal

    async def ask(self, inquiries):
        self.asked += [inquiry.transaction for inquiry in inquiries]
        known = [i for i in inquiries if i.transaction in self.decisions]
        if known:
            self.answered.set()
        commands = [
            Command(
                i.transaction,
                i.step,
                self.decisions[i.transaction],
                attempt=1,
                epoch=i.epoch,
                operation="hold",
            )
            for i in known
        ]
        return [CommandBundle(1, "", "", commands, *self.retention)]


class OneLoop(ServiceProcess):
    """Runs external calls on the test's event loop, which also opens their gate."""

    @override
    def make_call_thread(self, service: str) -> CallThread:
        return CallsOnSameLoop()


class ActorRig:
    def __init__(self, data_dir, app_path=f"{__name__}:app", process=OneLoop, **settings):
        self.data_dir = data_dir
        self.owner = Owner()
        purse.gate = asyncio.Event()
        purse.asked = 0
        if place_at(data_dir).is_shared:
            place_at(data_dir).create_stores(["purse"])
        elif not DataDirectory(data_dir).service_path("purse").exists():
            create_store(DataDirectory(data_dir).service_path("purse"), purse.name)
        spec = ParticipantSpec(
            "purse", app_path, str(data_dir), "test", "run", make_settings(**settings).pack()
        )
        self.host = ServiceActor(spec, self.owner, process())

    async def exchange(self, *commands, sender="shard-0", incarnation="a", **more):
        """Collect replies, as a shard does, until every message has a final reply."""
        payload = encode(
            CommandBundle(
                schema=1, sender=sender, incarnation=incarnation, commands=list(commands), **more
            )
        )
        while True:
            replies = msgspec.msgpack.decode(
                await self.host.exchange(payload), type=ReplyBundle
            ).replies
            answered = [reply for reply in replies if reply.status is not Status.WORKING]
            if answered or not replies:
                return answered
            payload = encode(
                CommandBundle(schema=1, sender=sender, incarnation=incarnation, commands=[])
            )

    async def one(self, command, **more) -> Reply:
        (reply,) = await self.exchange(command, **more)
        return reply

    async def status(self):
        return msgspec.msgpack.decode(await self.host.status())


@pytest.fixture
async def rig_of(tmp_path):
    made = []

    def make(data=tmp_path, **settings):
        made.append(ActorRig(data, **settings))
        return made[-1]

    yield make
    for rig in made:
        await rig.host.close()


def txn(number):
    return make_id(1_000 + number, 3, 1, number)


def message(kind, number=1, *, amount=10, operation="hold", epoch=1, attempt=1):
    request = encode_plain({"amount": amount}) if kind is P else b""
    return Command(txn(number), "pay", kind, attempt, epoch, operation, request)
