"""A service whose handlers kill or hang their process, and a program that runs it without Ray.

The program reads a `Life` from each line of its input, and runs it in a forked process, which is
much quicker than a new interpreter. It prints the replies, or null if the process did not survive.
"""

import asyncio
import ctypes
import os
import resource
import signal
import sys
import threading

import msgspec
from pydantic import BaseModel

from raytx import App, Call, Service, State
from raytx.actors.runtime.service_actor import ServiceActor
from raytx.application.participant import ParticipantSpec
from raytx.definitions.settings import make_settings
from raytx.values.codec import encode_plain
from raytx.wire.log_messages import RedoReply
from raytx.wire.messages import (
    Command,
    CommandBundle,
    Committing,
    Position,
    QueryBundle,
    QueryReplyBundle,
    QueryRequest,
    ReplyBundle,
    Status,
)
from raytx.wire.records import encode


class Life(msgspec.Struct):
    """The messages sent to one process of the service."""

    data: str
    commands: list[Command] = []
    queries: list[dict[str, str]] = []
    run: str = "first"
    is_fixed: bool = False
    settings: dict = {}
    # If set, the queries form a snapshot at whose position these transactions are committing.
    committing: list[str] | None = None


class Job(BaseModel):
    at: str = ""
    how: str = "exit"


def kill():
    os.kill(os.getpid(), signal.SIGKILL)


def interrupt():
    raise KeyboardInterrupt


HARM = {
    "exit": lambda: os._exit(1),
    "segfault": lambda: ctypes.string_at(0),
    "kill": kill,
    "hang": threading.Event().wait,
    "interrupt": interrupt,
}


class Labels(Service):
    name = "labels"
    is_fixed = False

    def prepare_print(self, state: State, request: Job) -> Job:
        return self._work("prepare", request)

    def commit_print(self, state: State, request: Job, result: Job) -> None:
        self._work("commit", request)

    def rollback_print(self, state: State, request: Job, result: Job) -> None:
        self._work("rollback", request)

    def perform_tell(self, state: State, request: Job) -> Job:
        return self._work("perform", request)

    def query_look(self, state: State, request: Job) -> Job:
        return self._work("query", request)

    async def prepare_order(self, call: Call, request: Job) -> Job:
        return await self._call("prepare", request)

    async def commit_order(self, call: Call, request: Job, result: Job) -> None:
        await self._call("commit", request)

    async def rollback_order(self, call: Call, request: Job, result: Job | None) -> None:
        await self._call("rollback", request)

    async def _call(self, at, job):
        if (job.at, job.how) == (at, "killed while waiting"):
            asyncio.get_running_loop().call_soon(kill)
            await asyncio.Event().wait()

        async def work():
            await asyncio.sleep(0)
            return self._work(at, job)

        return await asyncio.create_task(work())

    def _work(self, at, job):
        if job.at == at and not self.is_fixed:
            HARM[job.how]()
        return job


app = App([Labels()], [])


class Owner:
    async def redo(self, *_):
        return RedoReply([], 0, [])

    async def register(self, *_):
        return ""

    async def ask(self, _):
        return []

    async def position(self):
        return Position(0, "", [])


async def live(life):
    """Returns the status and code of the reply to each command, and the code of each query."""
    Labels.is_fixed = life.is_fixed
    settings = make_settings(**life.settings)
    spec = ParticipantSpec("labels", "__main__:app", life.data, "test", life.run, settings.pack())
    actor = ServiceActor(spec, Owner())
    await actor._opened.wait()
    replies = {}
    commands = life.commands
    while len(replies) < len(life.commands):
        answer = await actor.exchange(
            encode(CommandBundle(schema=1, sender="shard-0", incarnation="a", commands=commands))
        )
        commands = []
        for reply in msgspec.msgpack.decode(answer, type=ReplyBundle).replies:
            if reply.status is not Status.WORKING:
                replies[reply.transaction] = f"{reply.status.name} {reply.code}".strip()
    queries = [QueryRequest(0, "look", encode_plain(one)) for one in life.queries]
    position = None
    if life.committing is not None:
        position = Position(0, "", list(map(Committing, life.committing)))
        # A service can take part in snapshots only if it makes no external calls.
        actor._runner.why_no_snapshots = lambda: ""
    answers = msgspec.msgpack.decode(
        await actor.query(encode(QueryBundle(1, queries, position))), type=QueryReplyBundle
    )
    found = [replies[command.transaction] for command in life.commands]
    os.write(1, msgspec.json.encode(found + [one.code for one in answers.replies]) + b"\n")
    os._exit(0)


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    for line in sys.stdin:
        if not os.fork():
            # A process that hangs must not outlive the test.
            signal.alarm(60)
            asyncio.run(live(msgspec.json.decode(line, type=Life)))
        if os.wait()[1]:
            os.write(1, b"null\n")
