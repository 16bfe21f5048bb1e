"""When a service inquires about undecided rows, a silent shard does not hide other replies."""

import asyncio
import gc
import warnings
from types import SimpleNamespace
from typing import NamedTuple

import msgspec
import pytest
import ray

from raytx.errors import ErrorCode, IndefiniteError
from raytx.rpc.ray_calls import RayPort
from raytx.rpc.transport import RemoteOwners
from raytx.wire.ids import make_id, partition_of
from raytx.wire.messages import Command, CommandBundle, Inquiry, Kind
from unit.waiting import WAIT_S

SILENT = IndefiniteError(ErrorCode.UNREACHABLE, "it did not answer")
NOTHING = CommandBundle(schema=1, sender="", incarnation="", commands=[])


def inquiry(partition):
    return Inquiry(make_id(5, partition, 1, partition), "pay", 1)


class Deployment:
    """A log and shards; partition p belongs to shard p % 3, and the named shards stay silent."""

    def __init__(self, *silent):
        self.silent = set(silent)
        self.calls = []
        self.at_once = 0
        self.under_way = 0

    def port(self, actor, method):
        return SimpleNamespace(call=lambda payload: self.call(actor, method, payload))

    async def call(self, actor, method, payload):
        self.calls.append((actor, method))
        self.under_way += 1
        self.at_once = max(self.at_once, self.under_way)
        await asyncio.sleep(0)
        self.under_way -= 1
        if actor in self.silent or (method == "owner" and payload in self.silent):
            raise SILENT
        if method == "owner":
            return msgspec.msgpack.encode(
                {"shard": payload % 3, "epoch": 1, "incarnation": "first"}
            )
        asked = msgspec.msgpack.decode(payload, type=list[Inquiry])
        commits = [
            Command(one.transaction, one.step, Kind.COMMIT, attempt=1, epoch=1, operation="hold")
            for one in asked
        ]
        return msgspec.msgpack.encode(
            CommandBundle(schema=1, sender="", incarnation="", commands=commits)
        )


async def asked(deployment, partitions):
    answers = await RemoteOwners(deployment.port).ask(
        [inquiry(partition) for partition in partitions]
    )
    return sorted(partition_of(command.transaction) for one in answers for command in one.commands)


async def test_each_shard_is_asked_once():
    deployment = Deployment()
    assert await asked(deployment, [0, 1, 2, 3, 3, 4]) == [0, 1, 2, 3, 3, 4]
    assert sorted(deployment.calls) == [("log", "owner")] * 5 + [
        (f"shard-{n}", "inquire") for n in range(3)
    ]
    assert deployment.at_once == 5


@pytest.mark.parametrize("silent", ["shard-0", "shard-1", "shard-2"])
async def test_one_silent_shard_does_not_hide_other_replies(silent):
    expected = [partition for partition in range(6) if f"shard-{partition % 3}" != silent]
    assert await asked(Deployment(silent), range(6)) == expected


@pytest.mark.parametrize("silent", range(4))
async def test_a_failed_owner_lookup_does_not_affect_other_partitions(silent):
    assert await asked(Deployment(silent), range(4)) == [n for n in range(4) if n != silent]


@pytest.mark.parametrize(
    "silent", [["log"], ["shard-0", "shard-1", "shard-2"], [1, "shard-0", "shard-2"]]
)
async def test_no_reply_at_all_is_an_error(silent):
    with pytest.raises(IndefiniteError):
        await asked(Deployment(*silent), range(3))


async def test_a_reply_without_a_decision_is_not_an_error():
    deployment = Deployment("shard-0")

    def port(actor, method):
        if actor == "shard-1":
            return SimpleNamespace(
                call=lambda _payload: asyncio.sleep(0, msgspec.msgpack.encode(NOTHING))
            )
        return deployment.port(actor, method)

    assert await RemoteOwners(port).ask([inquiry(0), inquiry(1)]) == [NOTHING]


async def test_inquiries_about_lock_holders_skip_the_log():
    deployment = Deployment()
    owners = RemoteOwners(deployment.port)
    for _ in range(3):
        assert len(await owners.ask_holders([inquiry(0), inquiry(1)])) == 2
    assert deployment.calls.count(("log", "owner")) == 2


async def test_inquiries_about_lock_holders_tolerate_silence():
    deployment = Deployment("shard-1")
    owners = RemoteOwners(deployment.port)
    assert len(await owners.ask_holders([inquiry(0), inquiry(1)])) == 1
    assert await owners.ask_holders([inquiry(1)]) == []
    deployment.calls.clear()
    assert len(await owners.ask_holders([inquiry(0)])) == 1
    assert deployment.calls == [("shard-0", "inquire")]


async def test_an_empty_inquiry_makes_no_call():
    assert await asked(Deployment("log"), []) == []


async def test_concurrent_calls_share_one_lookup_of_the_actor(monkeypatch):
    looked_up = []

    class Answer:
        @staticmethod
        def remote(payload):
            return asyncio.sleep(0, payload)

    def get_actor(name, namespace):
        looked_up.append((name, namespace))
        if len(looked_up) == 1:
            raise ValueError("no such actor yet")
        return SimpleNamespace(echo=Answer)

    monkeypatch.setattr(ray, "get_actor", get_actor)
    port = RayPort("space", "log", "echo")
    missed = await asyncio.gather(*(port.call(b"x") for _ in range(20)), return_exceptions=True)
    assert [type(one) for one in missed] == [IndefiniteError] * 20
    assert await asyncio.gather(*(port.call(b"%d" % n) for n in range(20))) == [
        b"%d" % n for n in range(20)
    ]
    assert looked_up == [("log", "space")] * 2


async def test_a_frozen_shard_does_not_delay_the_others_for_long(monkeypatch):
    monkeypatch.setattr("raytx.rpc.transport.INQUIRE_S_MAX", 0.05)
    deployment = Deployment()

    def port(actor, method):
        if actor == "shard-1":
            return SimpleNamespace(call=lambda _payload: asyncio.Event().wait())
        return deployment.port(actor, method)

    async with asyncio.timeout(WAIT_S):
        (answer,) = await RemoteOwners(port).ask([inquiry(0), inquiry(1)])
    assert [partition_of(command.transaction) for command in answer.commands] == [0]


async def test_no_shard_is_asked_for_a_partition_without_an_owner():
    def port(actor, _method):
        assert actor == "log"
        return SimpleNamespace(
            call=lambda _: asyncio.sleep(0, msgspec.msgpack.encode({"shard": -1, "epoch": 0}))
        )

    assert await RemoteOwners(port).ask([inquiry(0)]) == []


async def test_wounds_follow_a_partition_to_its_new_owner() -> None:
    owner = {"shard": 0, "epoch": 1}
    called = []

    class Port(NamedTuple):
        actor: str
        method: str

        async def call(self, _payload):
            called.append(self.actor)
            answer = (
                owner
                if self.method == "owner"
                else CommandBundle(schema=1, sender="", incarnation="", commands=[])
            )
            return msgspec.msgpack.encode(answer)

    owners = RemoteOwners(Port)
    for shard, epoch in ((0, 1), (0, 1), (1, 2), (1, 2)):
        owner.update(shard=shard, epoch=epoch)
        await owners.ask_holders([msgspec.structs.replace(inquiry(0), epoch=epoch)])
    assert called == ["log", "shard-0", "shard-0", "log", "shard-1", "shard-1"]


@pytest.mark.parametrize("old_shard", ["disowns the partition", "is gone"])
async def test_wounds_reach_a_new_owner_that_has_sent_no_command_yet(old_shard) -> None:
    owner = {"shard": 1, "epoch": 1}
    called = []

    class Port(NamedTuple):
        actor: str
        method: str

        async def call(self, _payload):
            called.append(self.actor)
            if self.actor != "shard-1":
                return msgspec.msgpack.encode(owner if self.actor == "log" else NOTHING)
            if old_shard == "is gone":
                raise SILENT
            return msgspec.msgpack.encode(
                CommandBundle(schema=1, sender="", incarnation="", commands=[], is_misdirected=True)
            )

    owners = RemoteOwners(Port)
    await owners.ask_holders([inquiry(0)])
    owner.update(shard=0, epoch=2)
    for _ in range(2):
        await owners.ask_holders([inquiry(0)])
    assert called == ["log", "shard-1", "log", "shard-0", "shard-0"]


@pytest.mark.parametrize("iterations", range(1, 8))
async def test_an_inquiry_that_is_cancelled_leaves_no_coroutine_unawaited(iterations: int) -> None:
    """A service that stops cancels all of its tasks, including those that have not begun."""

    async def call(payload):
        if isinstance(payload, int):
            return msgspec.msgpack.encode({"shard": 0, "epoch": 1})
        return await asyncio.Event().wait()

    owners = RemoteOwners(lambda *_: SimpleNamespace(call=call))
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        asyncio.ensure_future(owners.ask_holders([inquiry(0)]))  # noqa: RUF006
        for _ in range(iterations):
            await asyncio.sleep(0)
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        assert all(map(asyncio.Task.cancel, tasks))
        await asyncio.wait(tasks)
        del tasks
        gc.collect(1)
    assert [str(one.message) for one in caught] == []
