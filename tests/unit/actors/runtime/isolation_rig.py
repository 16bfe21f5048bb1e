"""A service actor whose calls to shards are recorded."""

from __future__ import annotations

import asyncio
from typing import override

import msgspec
import pytest

from raytx.actors.runtime.process import ServiceProcess
from raytx.actors.runtime.service_actor import ServiceActor
from raytx.actors.runtime.stored_state.store import Store
from raytx.application.participant import ParticipantSpec
from raytx.definitions.definition import decode_plain, encode_plain
from raytx.definitions.settings import make_settings
from raytx.errors import ErrorCode, IndefiniteError
from raytx.storage.memory.journal import Journal
from raytx.storage.memory.service_tables import MemoryServiceTables
from raytx.wire.log_messages import RedoReply
from raytx.wire.messages import (
    CommandBundle,
    Position,
    QueryBundle,
    QueryReplyBundle,
    QueryRequest,
    ReplyBundle,
)
from raytx.wire.records import encode
from unit.actors.scripted_services import NOW_MS, brief


class IsolationRig(ServiceProcess):
    """An in-memory service process, which also fakes the log and the shards."""

    def __init__(self, service) -> None:
        super().__init__()
        self.service = service
        self.journal = Journal("shelf")
        self.now_ms = NOW_MS
        self.skipped_s = 0
        self.log: Position | None = Position(0, "", [])
        self.decisions = {}
        self.sleeping = set()
        self.stamp = 0
        self.routine = []
        self.overdue = []
        self.wall_ms = lambda: self.now_ms
        self.monotonic_s = lambda: asyncio.get_running_loop().time() + self.skipped_s
        self.actor: ServiceActor | None = None

    async def start(self, in_doubt_after_ms: int = 60_000) -> IsolationRig:
        if self.actor is not None:
            await self.actor.close()
        settings = make_settings(in_doubt_after_ms=in_doubt_after_ms).pack()
        self.actor = ServiceActor(
            ParticipantSpec(
                "shelf", app="", data_dir="", deployment="t", run="run", settings=settings
            ),
            self,
            self,
        )
        await self.actor._opened.wait()
        return self

    @override
    def configure_logging(self, *_) -> None: ...

    @override
    def open_quarantine(self, *_) -> None: ...

    @override
    def load_service(self, _):
        return self.service

    @override
    def open_store(self, *_):
        return Store(MemoryServiceTables(self.journal))

    async def redo(self, *_):
        return RedoReply([], 0, [])

    async def register(self, *_):
        return ""

    async def position(self):
        if self.log is None:
            raise IndefiniteError(ErrorCode.UNREACHABLE, "no log")
        return self.log

    async def ask(self, inquiries):
        self.overdue += inquiries
        return self._answer(inquiries)

    async def ask_holders(self, inquiries):
        self.routine += inquiries
        return self._answer(inquiries)

    def _answer(self, inquiries):
        asked = [inquiry.transaction for inquiry in inquiries]
        commands = [self.decisions[one] for one in asked if one in self.decisions]
        asleep = [one for one in asked if one in self.sleeping]
        return [
            CommandBundle(
                schema=1,
                sender="",
                incarnation="",
                commands=commands,
                stamp=self.stamp,
                asleep=asleep,
            )
        ]

    async def send(self, *commands, **more):
        answer = await self.actor.exchange(
            encode(
                CommandBundle(
                    schema=1, sender="s", incarnation="a", commands=list(commands), **more
                )
            )
        )
        return list(map(brief, msgspec.msgpack.decode(answer, type=ReplyBundle).replies))

    async def read(self, sequence, *lines, committing=(), history=""):
        """Return the values that a snapshot sees, or its error code."""
        reply = await self.reply(Position(sequence, history, list(committing)), *lines)
        return reply.code or decode_plain(reply.answer)["values"]

    async def reply(self, position, *lines):
        queries = [QueryRequest(1, "run", encode_plain({"lines": lines}))]
        answer = await self.actor.query(encode(QueryBundle(1, queries, position)))
        return msgspec.msgpack.decode(answer, type=QueryReplyBundle).replies[0]

    async def status(self):
        return msgspec.msgpack.decode(await self.actor.status())

    async def metric(self, name):
        return (await self.status())["figures"]["metrics"][name][0]["value"]


@pytest.fixture
async def start():
    made = []

    def make(service, **settings):
        made.append(IsolationRig(service))
        return made[-1].start(**settings)

    yield make
    for rig in made:
        await rig.actor.close()
