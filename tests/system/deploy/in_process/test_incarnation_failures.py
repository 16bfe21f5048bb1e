"""Failures that would end an actor's process never end the program."""

from __future__ import annotations

import errno
import itertools
import operator
import os
import threading
import time
from pathlib import Path

import pytest

from polling import WAIT_S
from raytx import Client, DefiniteError, IndefiniteError, Settings, connect
from raytx.admin.audit.auditor import audit
from raytx.deploy.in_process import actor_group
from raytx.deploy.record import poll
from raytx.orchestrator.core.coordinator import Coordinator
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.engines import place_at
from raytx.storage.sqlite.high_water_mark import HighWaterMark
from system.deploy.in_process.inn import app, book, booked, hooks


def restarts(client: Client) -> dict[str, int]:
    return {one["name"]: one["restarts"] for one in client.deployment.statuses() if one["restarts"]}


def fail_once(patch: pytest.MonkeyPatch, owner: type, name: str, error: Exception) -> None:
    """Make a method raise after it has done its work, so that the outcome is unknown."""
    method = getattr(owner, name)
    calls = itertools.count()

    def failing(*arguments, **options):
        result = method(*arguments, **options)
        if not next(calls):
            raise error
        return result

    patch.setattr(owner, name, failing)


@pytest.mark.parametrize(
    ("owner", "method", "actor"),
    [
        (Coordinator, "submit", "shard-0"),
        (Coordinator, "receive", "shard-0"),
        (Coordinator, "appended", "shard-0"),
        (LogStore, "append", "log"),
    ],
)
@pytest.mark.breaks_an_actor
def test_only_the_failed_actor_is_reopened(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, owner: type, method: str, actor: str
) -> None:
    with connect(tmp_path, app=app, in_process=True) as client:
        fail_once(monkeypatch, owner, method, RuntimeError("a bug"))
        assert book(client, "R1").value == "R1"
        assert booked(client) == ["R1"]
        assert restarts(client) == {actor: 1}
    assert audit(tmp_path, app).ok


def test_a_disk_error_reopens_the_store_from_a_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = tmp_path / "log/log.sqlite"
    with connect(tmp_path, app=app, in_process=True) as client:
        book(client, "R1")
        client.snapshot({"all": ("rooms", "booked")}).answer()
    with connect(tmp_path, app=app, in_process=True) as client, log.open("rb") as before:
        fail_once(monkeypatch, HighWaterMark, "write", OSError(errno.EIO, "Input/output error"))
        book(client, "R2")
        assert booked(client) == ["R1", "R2"]
        assert restarts(client) == {"log": 1}
        assert log.stat().st_ino != os.fstat(before.fileno()).st_ino
    assert audit(tmp_path, app).ok


def test_simulated_crashes_lose_nothing(tmp_path: Path) -> None:
    crashes = {"crash_before": 0.03, "crash_after": 0.03}
    settings = Settings(faults={"rooms": crashes, "mail": crashes})
    with connect(tmp_path, app=app, settings=settings, in_process=True) as client:
        rooms = []
        while len(restarts(client)) < 2:
            handles = [client.submit("stay", {"room": os.urandom(4).hex()}) for _ in range(5)]
            rooms += filter(None, (handle.outcome(WAIT_S).value for handle in handles))
        while booked(client) != sorted(rooms):
            assert set(booked(client)) <= set(rooms)
    assert audit(tmp_path, app).ok


@pytest.mark.parametrize(
    ("where", "error"),
    [("book", KeyboardInterrupt), ("book", pytest.fail.Exception), ("draft", KeyboardInterrupt)],
)
def test_a_handler_that_keeps_ending_its_service_is_quarantined(
    tmp_path: Path, where: str, error: type[BaseException]
) -> None:
    def end() -> None:
        raise error

    with connect(tmp_path, app=app, in_process=True) as client:
        hooks[where] = end
        outcome = book(client, "R1")
        assert outcome.code == "E_QUARANTINED"
        hooks.clear()
        assert book(client, "R2").value == "R2"


@pytest.mark.breaks_an_actor
def test_callers_learn_why_a_store_cannot_be_reopened(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with connect(tmp_path, app=app, in_process=True) as client:
        (tmp_path / "log/log.sqlite.mark").unlink()
        fail_once(monkeypatch, LogStore, "append", RuntimeError("a bug"))
        with pytest.raises(IndefiniteError, match=r"a bug.*cannot be reopened.*mark.* is missing"):
            book(client, "R1")
        with pytest.raises(IndefiniteError, match="cannot be reopened"):
            client.submit("stay", {"room": "R2"})


@pytest.mark.breaks_an_actor
def test_an_actor_that_cannot_start_fails_the_connect(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(actor_group, "REOPEN_S", 0)
    monkeypatch.setattr(Coordinator, "take_partitions", lambda *_: 1 / 0)
    with pytest.raises(IndefiniteError, match="shard-0 ends whenever it is opened: ZeroDivision"):
        connect(tmp_path, app=app, in_process=True)


def test_a_stuck_handler_is_named_and_keeps_the_data_locked_until_it_returns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(actor_group, "RELEASE_S_MAX", 0.05)
    blocker = threading.Lock()
    blocker.acquire()
    hooks["book"] = lambda: blocker.acquire()  # noqa: PLW0108 - this line must be in the error
    settings = Settings(stuck_after_ms=3_000)
    with (
        connect(tmp_path, app=app, settings=settings, in_process=True) as client,
        pytest.raises(
            IndefiniteError, match=r"no progress.*test_incarnation_failures\.py, line \d+.*acquire"
        ),
    ):
        book(client, "R1")
    with pytest.raises(DefiniteError, match=r"E_DATA_DIR_IN_USE.*still running"):
        connect(tmp_path, app=app, in_process=True)
    monkeypatch.undo()
    hooks.clear()
    blocker.release()
    assert not poll(place_at(tmp_path).is_taken, operator.not_, WAIT_S)
    with connect(tmp_path, app=app, settings=Settings(), in_process=True) as client:
        # Recovery is still running, so a query is sure to see the booking only once it is applied.
        assert client.lookup(key="R1").applied().answer(WAIT_S).value == "R1"
        assert booked(client) == ["R1"]
    assert audit(tmp_path, app).ok


@pytest.mark.parametrize("where", ["book", "draft"])
def test_an_endless_loop_is_named_and_does_not_run_on_after_the_stop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, where: str
) -> None:
    monkeypatch.setattr(actor_group, "RELEASE_S_MAX", 0.5)
    has_ended = threading.Event()

    def spin() -> None:
        try:
            for _ in itertools.count():
                time.sleep(0.01)
        finally:
            has_ended.set()

    hooks[where] = spin
    settings = Settings(stuck_after_ms=3_000)
    with (
        connect(tmp_path, app=app, settings=settings, in_process=True) as client,
        pytest.raises(IndefiniteError, match=r"no progress.*in spin"),
    ):
        book(client, "R1")
    assert has_ended.wait(WAIT_S)
    assert not poll(place_at(tmp_path).is_taken, operator.not_, WAIT_S)
