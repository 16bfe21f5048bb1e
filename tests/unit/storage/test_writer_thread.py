"""Jobs run one at a time, in order, in the thread or on the event loop; failures are reported."""

from __future__ import annotations

import asyncio
import threading
from functools import partial
from typing import TYPE_CHECKING

import pytest

from raytx.storage import writer_thread as writer_module
from raytx.storage.writer_thread import QUICK_JOBS, Writer
from unit.waiting import WAIT_S

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable


class Clock:
    """Replaces the clock that measures jobs."""

    def __init__(self) -> None:
        self.now_s = 0.0

    def perf_counter(self) -> float:
        return self.now_s


class WriterRig:
    """A writer whose jobs take as long as the test says."""

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.failures: list[BaseException] = []
        self.failed = asyncio.Event()
        self.ran: list[str] = []
        self.under_way = 0
        self.writer = Writer("store-test", self._fail)

    def _fail(self, error: BaseException) -> None:
        self.failures.append(error)
        self.writer.call_on_loop(self.failed.set)

    def job(self, name: str, took_s: float = 0.0, gate: threading.Event | None = None) -> int:
        """A job that takes `took_s`; returns the ident of the thread that ran it."""
        self.under_way += 1
        assert self.under_way == 1, "two jobs at once"
        if gate is not None:
            assert gate.wait(WAIT_S)
        self.clock.now_s += took_s
        self.ran.append(name)
        self.under_way -= 1
        return threading.get_ident()

    async def short(self, name: str = "short", took_s: float = 0.0, *, syncs: bool = True) -> int:
        """Run a short job; returns the ident of the thread that ran it."""
        answered: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self.writer.run(
            partial(self.job, name, took_s), answered.set_result, short=True, syncs=syncs
        )
        return await asyncio.wait_for(answered, WAIT_S)

    async def trusted(self) -> None:
        """Run enough quick jobs that the next short job may run on the event loop."""
        for _ in range(QUICK_JOBS):
            assert await self.short("trust") != threading.get_ident()
        self.ran.clear()


@pytest.fixture
async def rig(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[WriterRig]:
    clock = Clock()
    monkeypatch.setattr(writer_module, "time", clock)
    rig = WriterRig(clock)
    yield rig
    rig.writer.close()


async def test_a_short_job_runs_on_the_loop_after_quick_jobs(rig: WriterRig) -> None:
    await rig.trusted()
    assert await rig.short() == threading.get_ident() == rig.writer.thread


async def test_a_job_that_is_not_short_always_runs_in_the_thread(rig: WriterRig) -> None:
    await rig.trusted()
    where = await rig.writer.result(partial(rig.job, "long"))
    assert where == rig.writer.thread != threading.get_ident()


async def test_after_a_slow_job_later_jobs_run_in_the_thread_until_they_are_quick_again(
    rig: WriterRig,
) -> None:
    await rig.trusted()
    assert await rig.short(took_s=writer_module.QUICK_S * 1.01) == threading.get_ident()
    await rig.trusted()
    assert await rig.short() == threading.get_ident()


async def test_a_slow_job_in_the_thread_also_keeps_later_jobs_off_the_loop(rig: WriterRig) -> None:
    await rig.trusted()
    await rig.writer.result(partial(rig.job, "long", 1.0))
    assert await rig.short() != threading.get_ident()


async def test_slow_syncs_keep_no_unsynced_job_off_the_loop_but_a_slow_handler_does(rig):
    for _ in range(QUICK_JOBS):
        assert await rig.short(syncs=False) != threading.get_ident()
    assert await rig.short(took_s=1.0) != threading.get_ident()
    assert await rig.short(took_s=1.0, syncs=False) == threading.get_ident()
    assert await rig.short(syncs=False) != threading.get_ident()


async def test_jobs_keep_their_order_and_never_overlap(rig: WriterRig) -> None:
    await rig.trusted()
    gate = threading.Event()
    done = []
    run: Callable[..., None] = rig.writer.run
    run(partial(rig.job, "1 in the thread", gate=gate), done.append)
    run(partial(rig.job, "2 on the loop"), done.append, short=True)
    # The loop is free, but must not run the next job yet.
    await asyncio.sleep(0)
    run(partial(rig.job, "3 in the thread"), done.append)
    run(partial(rig.job, "4 on the loop"), done.append, short=True)
    run(partial(rig.job, "5 on the loop"), done.append, short=True)
    assert rig.ran == []
    gate.set()
    await rig.writer.result(partial(rig.job, "6 in the thread"))
    assert [name[0] for name in rig.ran] == list("123456")
    assert [where == threading.get_ident() for where in done] == [False, True, False, True, True]


async def test_a_job_on_the_loop_starts_after_the_call_that_queued_it(rig: WriterRig) -> None:
    await rig.trusted()
    rig.writer.run(partial(rig.job, "later"), lambda _: None, short=True)
    assert rig.ran == []
    await rig.short()
    assert rig.ran == ["later", "short"]


@pytest.mark.parametrize("trusted", [True, False])
async def test_a_failed_job_is_reported_and_the_next_one_runs(
    rig: WriterRig, trusted: bool
) -> None:
    if trusted:
        await rig.trusted()
    where = []

    def fails() -> None:
        where.append(threading.get_ident() == threading.main_thread().ident)
        raise OSError("gone")

    rig.writer.run(fails, lambda _: pytest.fail("it has no result"), short=True)
    assert await rig.short("next")
    assert [str(failure) for failure in rig.failures] == ["gone"]
    assert where == [trusted]
    assert rig.writer.jobs.progress() is None


@pytest.mark.parametrize("trusted", [True, False])
async def test_a_failure_in_the_done_callback_is_reported_and_the_next_job_runs(
    rig: WriterRig, trusted: bool
) -> None:
    if trusted:
        await rig.trusted()

    def broken(_: int) -> None:
        raise KeyError("a bug")

    rig.writer.run(partial(rig.job, "answered wrongly"), broken, short=True)
    await rig.short("next")
    assert [repr(failure) for failure in rig.failures] == ["KeyError('a bug')"]
    assert rig.ran == ["answered wrongly", "next"]


async def test_a_job_that_has_not_started_at_close_does_not_run(rig: WriterRig) -> None:
    await rig.trusted()
    rig.writer.run(partial(rig.job, "pending on the loop"), lambda _: None, short=True)
    rig.writer.run(partial(rig.job, "waits"), lambda _: None)
    rig.writer.close()
    rig.writer.run(partial(rig.job, "too late"), lambda _: None)
    for _ in range(5):
        await asyncio.sleep(0)
    assert rig.ran == []


async def test_closing_waits_for_the_job_in_the_thread(rig: WriterRig) -> None:
    gate = threading.Event()
    rig.writer.run(partial(rig.job, "under way", gate=gate), lambda _: None)
    threading.Timer(0.05, gate.set).start()
    rig.writer.close()
    assert rig.ran == ["under way"]
