"""An app with several releases, and the means to stop a reload of it at chosen points."""

from __future__ import annotations

import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TypeVar

from forked_commands import run_command
from integration.project_commands import result_of
from polling import WAIT_S, until
from raytx import Client, RaytxError
from raytx.storage.engines import place_at

T = TypeVar("T")
APP = """
import os
import time
import traceback
from datetime import timedelta
from pathlib import Path

from pydantic import BaseModel

from raytx import App, Flow, SerializableService, State, Tx

RELEASE = {release}


def stop_at(point: str) -> None:
    gate = Path({folder!r}, point)
    if gate.exists():
        gate.with_suffix(".reached").touch()
    while gate.exists():
        time.sleep(0.02)


def in_new_actor() -> bool:
    is_node_check = any(one.name == "problem_of_this_node" for one in traceback.extract_stack())
    return "RAYTX_RUN" in os.environ and not is_node_check


class Entry(BaseModel):
    key: str = "k"


class Count(BaseModel):
    release: int
    count: int


class Counter(SerializableService):
    def __init__(self, name: str) -> None:
        self.name = name
        super().__init__()

    def transact_count(self, state: State, request: Entry) -> Count:
        state[request.key] = state.get(request.key, 0) + 1
        return Count(release=RELEASE, count=state[request.key])

    def query_count(self, state: State, request: Entry) -> Count:
        return Count(release=RELEASE, count=state.get(request.key, 0))


class Left(Counter):
    pass


{more}
left, right = Left("left"), Counter("right")


async def both(tx: Tx, entry: Entry) -> list[int]:
    found = [await tx.step(one.transact_count, entry, name=one.name) for one in (left, right)]
    return [RELEASE, *(one.release for one in found)]


async def alone(tx: Tx, entry: Entry) -> int:
    return (await tx.step(right.transact_count, entry)).release


app = App(
    services=[left, right],
    flows=[
        Flow(name="both", input=Entry, run=both, services=[left, right]),
        Flow(name="alone", input=Entry, run=alone, services=[right]),
    ],
)
"""
# Additions to the app that stop at the file of that name: before the handover, and after it.
STOPS_AT_IMPORT = """
if in_new_actor():
    stop_at("import")
"""
STOPS_IN_MIGRATION = """
def keep(key, value):
    if in_new_actor():
        stop_at("migration")
    return {key: value}

Left.state_migrations = [keep]
"""


class Releases:
    """The folder of the app, whose module is named `module`, and the data that it runs on."""

    def __init__(self, folder: Path, data: Path | str, module: str) -> None:
        self.folder = folder
        self.data = str(data)
        self.module = module
        self.place = place_at(self.data)
        # How to run a command on another machine.
        self.prefix: Sequence[str] = ()
        self.environment: Mapping[str, str] | None = None

    def write(self, release: int, more: str = "", *edits: tuple[str, str]) -> None:
        source = APP.format(release=release, folder=str(self.folder), more=more)
        for old, new in edits:
            assert old in source
            source = source.replace(old, new)
        # Python would reuse the bytecode of a file with the same size and second.
        (self.folder / f"{self.module}.py").write_text(source + "#" * release)

    def start(self, *words: str) -> subprocess.Popen[str]:
        command = [sys.executable, "-m", "raytx.cli.main", *words, "--data", self.data, "--json"]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        return subprocess.Popen(
            [*self.prefix, *command], cwd=self.folder, env=self.environment, text=True, **pipes
        )

    def raytx(self, *words: str, expect: int = 0) -> dict:
        if self.prefix or self.environment:
            return finish(self.start(*words), expect)
        return result_of(
            run_command(*words, "--data", self.data, "--json", cwd=self.folder), expect
        )

    def up(self, *words: str) -> None:
        self.raytx("up", "--app", f"{self.module}:app", "--no-dashboard", *words)

    @contextmanager
    def stopped_at(self, point: str) -> Iterator[subprocess.Popen[str]]:
        """Run `raytx reload` up to a point, and let it go on after the block."""
        gate = self.folder / point
        gate.touch()
        reload = self.start("reload")
        try:
            until(lambda: gate.with_suffix(".reached").exists() or reload.poll() is not None)
            assert reload.poll() is None, reload.communicate()
            yield reload
        finally:
            gate.unlink()
            gate.with_suffix(".reached").unlink(missing_ok=True)


def finish(command: subprocess.Popen[str], expect: int = 0) -> dict:
    outputs = command.communicate(timeout=WAIT_S)
    return result_of(
        subprocess.CompletedProcess(command.args, command.returncode, *outputs), expect
    )


def release_of(client: Client) -> int:
    """Return the release that the shard and both services run."""
    (release,) = set(client.submit("both", {"key": "probe"}).outcome(WAIT_S).value)
    return release


def pids_of(client: Client) -> dict[str, int]:
    return {one["name"]: one["pid"] for one in client.deployment.statuses()}


@contextmanager
def callers(client: Client) -> Iterator[None]:
    """Submit and query without a pause, and check that no call fails and none counts twice."""
    done = threading.Event()
    problems = []
    key = f"caller-{time.monotonic_ns()}"

    def call() -> None:
        count = 0
        try:
            while not done.wait(0.01):
                count += 1
                assert client.submit("both", {"key": key}).outcome(WAIT_S).committed
                for service in ("left", "right"):
                    asked = client.query(service, "count", {"key": key}, timeout_s=WAIT_S)
                    assert asked.answer()["count"] == count
        except (AssertionError, RaytxError) as error:
            problems.append(error)

    thread = threading.Thread(target=call)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
    assert problems == []
