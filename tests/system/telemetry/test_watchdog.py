"""A process that is alive but makes no progress is terminated.

It may be stuck in an endless handler, in an event loop that runs no callbacks, or in C code that
holds the interpreter's lock. Only the last tests really terminate a process, which they start
themselves; the others replace the exit function.
"""

from __future__ import annotations

import asyncio
import gc
import signal
import subprocess
import sys
import threading
from itertools import count

import msgspec
import pytest
from pydantic import BaseModel

from polling import WAIT_S
from raytx.actors.runtime.service_actor import ServiceActor
from raytx.actors.service import Call, Service, State
from raytx.application.app import App
from raytx.application.participant import ParticipantSpec
from raytx.definitions.definition import Context, Step, encode_plain
from raytx.definitions.saga import Saga
from raytx.definitions.settings import Settings
from raytx.orchestrator.shard.actor import Shard, ShardSpec
from raytx.orchestrator.transaction_log.actor import LogSpec, TransactionLog
from raytx.storage.data_directory import DataDirectory
from raytx.storage.sqlite.schema import create_log, create_store
from raytx.telemetry import watchdog as watchdog_module
from raytx.telemetry.watchdog import CHECKS, ProgressCounter, Watchdog
from raytx.wire.ids import make_id, partition_of_key
from raytx.wire.log_messages import AppendRequest, RedoReply, TakeRequest
from raytx.wire.messages import (
    ClientBundle,
    Command,
    CommandBundle,
    Kind,
    ReplyBundle,
    Status,
    SubmitRequest,
)
from raytx.wire.records import encode
from unit.telemetry.recorded_log import RecordedLog

STUCK_MS = 60_000
PAUSE_S = STUCK_MS / 1_000 / CHECKS
SHORT = Settings(stuck_after_ms=1_000)


@pytest.fixture(autouse=True)
def small_heap() -> None:
    """A starting actor collects garbage. After thousands of tests, that could outlast `SHORT`."""
    gc.collect()
    gc.freeze()


class Ends:
    """Replaces the function that exits the process."""

    def __init__(self) -> None:
        self.reported: list[tuple[str, int, str]] = []
        self.ended = threading.Event()

    def __call__(self, what: str, stuck_ms: int, stack: str) -> None:
        self.reported.append((what, stuck_ms, stack))
        self.ended.set()


@pytest.fixture
def ends(monkeypatch: pytest.MonkeyPatch) -> Ends:
    made = Ends()
    monkeypatch.setattr(watchdog_module, "_end", made)
    return made


class WatchdogRig:
    """A watchdog that checks when the test says so."""

    def __init__(self) -> None:
        self.now_s = 1_000.0
        self.ends = Ends()
        self.jobs = ProgressCounter()
        self.watchdog = Watchdog(STUCK_MS, clock=lambda: self.now_s, end=self.ends)
        self.watchdog.watch("writer", self.jobs.progress, threading.get_ident)

    async def check(self, times: int = 1, *, pause_s: float = PAUSE_S) -> None:
        for _ in range(times):
            self.now_s += pause_s
            self.watchdog.check()
            # Lets the event loop run its callbacks.
            await asyncio.sleep(0)


async def test_a_job_without_progress_exits_the_process_and_names_its_line() -> None:
    rig = WatchdogRig()
    with rig.jobs:
        await rig.check(CHECKS)
        assert not rig.ends.reported
        await rig.check()
    ((what, stuck_ms, stack),) = rig.ends.reported
    assert what == "writer"
    assert stuck_ms == STUCK_MS
    assert "test_a_job_without_progress_exits_the_process" in stack


async def test_many_jobs_and_idle_time_do_not_trigger_the_watchdog() -> None:
    rig = WatchdogRig()
    for _ in range(5):
        with rig.jobs:
            await rig.check(CHECKS)
    await rig.check(CHECKS * 5)
    assert not rig.ends.reported


async def test_a_job_that_raises_counts_as_finished() -> None:
    counter = ProgressCounter()
    with pytest.raises(OSError, match="gone"), counter:
        raise OSError("gone")
    assert counter.progress() is None


async def test_a_stalled_job_on_the_event_loop_is_named() -> None:
    rig = WatchdogRig()

    def check() -> None:
        """Check without letting the event loop run."""
        rig.now_s += PAUSE_S
        rig.watchdog.check()

    check()
    with rig.jobs:
        for _ in range(5):
            for _ in range(CHECKS):
                check()
            rig.jobs.step()
        assert not rig.ends.reported
        for _ in range(CHECKS + 1):
            check()
    assert [what for what, _, _ in rig.ends.reported] == ["writer", "event loop"]


async def test_time_in_which_the_process_was_stopped_does_not_count() -> None:
    """A long SIGSTOP, a suspended machine or many short stops all make a check run late."""
    rig = WatchdogRig()
    with rig.jobs:
        await rig.check(CHECKS)
        await rig.check(pause_s=3_600)
        await rig.check(100, pause_s=PAUSE_S * 2)
        assert not rig.ends.reported
        await rig.check()
    assert rig.ends.reported


async def test_a_blocked_event_loop_triggers_the_watchdog(ends: Ends) -> None:
    watchdog = Watchdog(SHORT.stuck_after_ms)
    watchdog.start()
    # Blocks the loop until the watchdog detects it.
    assert ends.ended.wait(WAIT_S)
    watchdog.close()
    assert ends.reported[0][0] == "event loop"
    assert "test_a_blocked_event_loop" in ends.reported[0][2]


async def test_a_running_event_loop_does_not_trigger_the_watchdog(ends: Ends) -> None:
    watchdog = Watchdog(SHORT.stuck_after_ms)
    watchdog.start()
    # Wait long enough for the watchdog to fire if it were faulty.
    await asyncio.sleep(1.5)
    watchdog.close()
    assert not ends.reported


def test_a_closed_event_loop_does_not_trigger_the_watchdog(ends: Ends) -> None:
    async def make() -> Watchdog:
        return Watchdog(STUCK_MS)

    watchdog = asyncio.run(make())
    for _ in range(CHECKS * 3):
        watchdog.check()
    assert not ends.reported


# The watchdog in the log, a service and a shard.


class Request(BaseModel):
    loops: bool = False


class Slow(Service):
    """A service whose prepare hangs forever or, in a long round, pauses for each message."""

    name = "slow"
    each_s = 0.0
    gate = threading.Event()

    def prepare_hold(self, state: State, request: Request) -> Request:
        if request.loops:
            assert self.gate.wait(WAIT_S)
        if self.each_s:
            threading.Event().wait(self.each_s)
        state["held"] = 1
        return request

    def commit_hold(self, state: State, request: Request, result: Request) -> None: ...

    def rollback_hold(self, state: State, request: Request, result: Request) -> None: ...

    async def perform_send(self, call: Call, request: Request) -> Request:
        assert self.gate.wait(WAIT_S)
        return request


def build(context: Context) -> Request:
    if context.input.loops:
        assert Slow.gate.wait(WAIT_S)
        raise RuntimeError("found out: there is no service to send it to")
    return context.input


order = Saga(
    name="order",
    input=Request,
    steps=[
        Step(
            name="hold",
            service="slow",
            request=build,
            compensation="rollback_hold",
            operation="hold",
        )
    ],
)
app = App([Slow()], [order])


@pytest.fixture
def gate(ends: Ends, monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """Releases the stuck code once it has been detected, so that the test can finish."""
    monkeypatch.setattr(Slow, "gate", ends.ended)
    return ends.ended


async def found_out(ends: Ends) -> tuple[str, int, str]:
    await asyncio.to_thread(ends.ended.wait, WAIT_S)
    return ends.reported[0]


def participant(path) -> ServiceActor:
    create_store(DataDirectory(path).service_path("slow"), Slow().name)
    return ServiceActor(
        ParticipantSpec("slow", f"{__name__}:app", str(path), "test", "run", SHORT.pack()), Owner()
    )


class Owner:
    """A log that accepts every registration."""

    async def register(self, name: str, uuid: str, sequence: int) -> str:
        return ""

    async def redo(self, name: str, epoch: int) -> RedoReply:
        return RedoReply([], 0, [])

    async def ask(self, inquiries: list) -> list[Command]:
        return []


def prepares(*requests: Request) -> bytes:
    commands = [
        Command(
            make_id(1_000 + n, 3, 1, n),
            "hold",
            Kind.PREPARE,
            attempt=1,
            epoch=1,
            operation="hold",
            request=encode_plain(request),
        )
        for n, request in enumerate(requests)
    ]
    return encode(CommandBundle(schema=1, sender="shard-0", incarnation="a", commands=commands))


async def test_a_service_exits_if_its_handler_never_returns(
    tmp_path, ends: Ends, gate: threading.Event, occurred
) -> None:
    host = participant(tmp_path)
    asking = asyncio.ensure_future(host.exchange(prepares(Request(loops=True))))
    what, _, stack = await found_out(ends)
    assert what == "writer"
    assert "in prepare_hold" in stack
    await asking
    await host.close()
    occurred("stuck_process")


async def test_a_service_exits_if_its_external_calls_block_forever(
    tmp_path, ends: Ends, gate: threading.Event
) -> None:
    host = participant(tmp_path)
    command = Command(
        make_id(1_000, 3, 1, 1),
        "send",
        Kind.PERFORM,
        attempt=1,
        epoch=1,
        operation="send",
        request=encode_plain(Request()),
    )
    asking = asyncio.ensure_future(
        host.exchange(
            encode(CommandBundle(schema=1, sender="s", incarnation="a", commands=[command]))
        )
    )
    what, _, stack = await found_out(ends)
    assert what == "external calls"
    assert "in perform_send" in stack
    await asking
    await host.close()


async def test_a_long_round_with_progress_does_not_trigger_the_watchdog(
    tmp_path, ends: Ends, monkeypatch
) -> None:
    monkeypatch.setattr(Slow, "each_s", 0.2)
    host = participant(tmp_path)
    replies = []
    async with asyncio.timeout(WAIT_S):
        replies += msgspec.msgpack.decode(
            await host.exchange(prepares(*[Request()] * 10)), type=ReplyBundle
        ).replies
        while sum(reply.status is Status.YES for reply in replies) < 10:
            answer = await host.exchange(
                encode(CommandBundle(schema=1, sender="shard-0", incarnation="a", commands=[]))
            )
            replies += msgspec.msgpack.decode(answer, type=ReplyBundle).replies
    # Without WORKING replies, a shard would assume that the message was lost.
    assert {reply.status for reply in replies} == {Status.YES, Status.WORKING}
    assert not ends.reported, "one round of two seconds, each message a progress"
    await host.close()


async def test_the_log_exits_if_its_disk_never_answers(
    tmp_path, ends: Ends, monkeypatch, occurred
) -> None:
    create_log(tmp_path / "log" / "log.sqlite")
    log = TransactionLog(LogSpec(str(tmp_path), "test", "run", SHORT.pack()))
    await log.take(
        encode(
            TakeRequest(
                schema=1, shard=0, incarnation="first", partitions=[7], pid=1, deployment_run="run"
            )
        )
    )
    commit = log._store.append

    def never(requests, now_ms):
        assert ends.ended.wait(WAIT_S)
        return commit(requests, now_ms)

    monkeypatch.setattr(log._store, "append", never)
    asking = asyncio.ensure_future(
        log.append(
            encode(AppendRequest(schema=1, shard=0, incarnation="first", sequence=1, records=[]))
        )
    )
    what, _, stack = await found_out(ends)
    assert what == "writer"
    assert "in never" in stack
    await asking
    log._purging.cancel()
    log._writer.close()
    log._readers.shutdown()
    occurred("stuck_process")


async def test_a_shard_exits_if_its_request_builder_never_returns(
    tmp_path, ends: Ends, gate: threading.Event, occurred
) -> None:
    key = next(f"k{n}" for n in count() if partition_of_key(f"k{n}") % 2 == 0)
    shard = Shard(
        ShardSpec(
            index=0,
            shards=2,
            app=f"{__name__}:app",
            data_dir=str(tmp_path),
            deployment="test",
            run="run",
            settings=SHORT.pack(),
        )
    )
    shard._log = log = RecordedLog()  # type: ignore[assignment] # before its first task runs
    submit = SubmitRequest(
        number=1, key=key, flow="order", input=encode_plain(Request(loops=True)), duration_ms=30_000
    )
    asking = asyncio.ensure_future(shard.exchange(encode(ClientBundle(1, "client", [submit]))))
    what, _, stack = await found_out(ends)
    assert what == "event loop"
    assert "in build" in stack
    await asking
    assert log.appended[:2] == ["Begun", "Decided"]
    shard._watchdog.close()
    occurred("stuck_process")


# The following tests run the watchdog in a separate process.
PROCESS = """
import asyncio, re, sys, threading
from raytx.definitions.settings import LogLevel
from raytx.telemetry.event_log import configure_logging
from raytx.telemetry.watchdog import Watchdog

def regular_expression():
    re.match(r"(a+)+$", "a" * 64 + "b")

def endless():
    while True:
        pass

async def main():
    configure_logging("stuck-one", None, LogLevel.INFO)
    Watchdog(1_000).start()
    {stuck}()

asyncio.run(main())
"""


@pytest.mark.parametrize(
    ("stuck", "code", "says"),
    [
        ("endless", 1, "CRITICAL stuck-one stuck"),
        # A regular expression match holds the interpreter's lock.
        ("regular_expression", -signal.SIGPROF, "in regular_expression"),
    ],
)
def test_a_stuck_process_exits_and_names_its_line(stuck: str, code: int, says: str) -> None:
    program = [sys.executable, "-c", PROCESS.format(stuck=stuck)]
    ended = subprocess.run(program, capture_output=True, text=True, timeout=WAIT_S, check=False)
    assert ended.returncode == code, ended.stderr
    assert says in ended.stderr
    assert f"in {stuck}" in ended.stderr
