"""A deployment without Ray: real record, lock and gateway, and shards that commit everything.

`python small_deployment.py DATA [SHARDS]` runs a deployment until its standard input is closed.
Without SHARDS, the deployment is embedded. A key that begins with "wait" is not answered, unless
`answers_all` is set.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec

from raytx.actors.shop import app
from raytx.app_code.time_limit import NO_LIMIT
from raytx.application.input_shape import shape_of
from raytx.definitions.definition import newest
from raytx.definitions.settings import PROTOCOL_VERSION, Settings
from raytx.errors import ErrorCode, unreachable_error
from raytx.orchestrator.shard.input_validation import validate
from raytx.rpc.gateway import Gateway
from raytx.rpc.server import Endpoint
from raytx.storage.data_directory import DataDirectory
from raytx.storage.place import DIRECTORY_SCHEMA, DeploymentRecord, starting_again, stopped
from raytx.storage.processes import this_process
from raytx.wire.messages import (
    SCHEMA_VERSION,
    ClientBundle,
    LookupRequest,
    OutcomeBundle,
    OutcomeMessage,
    OutcomeStatus,
    SubmitRequest,
)
from raytx.wire.raw_inputs import RawInput

APP = "raytx.actors.shop:app"


class Shard:
    """Answers for one shard, directly or through the gateway.

    Attributes:
        is_full: decides whether to refuse a submit, given how many in its bundle were already
            admitted.
        submitted: keys of the submits that were admitted.
        refused: keys of the submits that were refused.
    """

    def __init__(self, *, answers_all: bool) -> None:
        self.answers_all = answers_all
        self.is_full: Callable[[int], bool] = lambda _: False
        self.submitted: list[str] = []
        self.refused: list[str] = []
        self.endpoint = Endpoint({"exchange": self.exchange, "validate": self.validate})

    async def validate(self, payload: bytes) -> bytes:
        flows = newest(app.flows)
        inputs = msgspec.msgpack.decode(payload, type=list[RawInput])
        return msgspec.msgpack.encode([validate(raw, flows, flows, NO_LIMIT) for raw in inputs])

    async def exchange(self, payload: bytes) -> bytes:
        bundle = msgspec.msgpack.decode(payload, type=ClientBundle)
        admitted = []
        told = []
        for one in bundle.submits:
            if self.is_full(len(admitted)):
                self.refused.append(one.key)
                told.append(overloaded(one))
            else:
                admitted.append(one)
        self.submitted += [one.key for one in admitted]
        asked: list[SubmitRequest | LookupRequest] = [*admitted, *bundle.lookups]
        told += [
            OutcomeMessage(one.number, "0" * 32, OutcomeStatus.COMMITTED)
            for one in asked
            if self.answers_all or not one.key.startswith("wait")
        ]
        if not told:
            await asyncio.Event().wait()
        return msgspec.msgpack.encode(OutcomeBundle(SCHEMA_VERSION, told))


def overloaded(submit: SubmitRequest) -> OutcomeMessage:
    return OutcomeMessage(
        submit.number, "", OutcomeStatus.REJECTED, code=ErrorCode.OVERLOADED, retry_after_ms=1
    )


class Ways:
    """Replaces calls through Ray with actors on the gateway's own event loop."""

    def __init__(self, shards: int, *, answers_all: bool) -> None:
        self.shards = {f"shard-{index}": Shard(answers_all=answers_all) for index in range(shards)}

    def __call__(self, actor: str, method: str) -> Any:
        if actor not in self.shards:
            raise unreachable_error(f"{actor} is not running")
        shard = self.shards[actor]
        return Method(shard.endpoint.address if method == "endpoint" else getattr(shard, method))

    def close(self) -> None:
        """Do nothing, since there are no connections to close."""


class Method:
    def __init__(self, function: Any) -> None:
        self.call = function


class SmallDeployment:
    """Runs in this process, on a data directory, until it is stopped.

    Args:
        data: the directory.
        shards: the number of shards.
        keeper: whether it keeps running without users. Otherwise it stops when the last user
            leaves.
        answers_all: whether keys that begin with "wait" are answered too.
        more: fields to override in the deployment's record.
    """

    def __init__(
        self,
        data: Any,
        shards: int = 1,
        *,
        keeper: bool = True,
        answers_all: bool = False,
        **more: Any,
    ) -> None:
        self.directory = DataDirectory(data)
        self.unused = threading.Event()
        self.directory.prepare()
        self._lock = self.directory.lock()
        self.ways = Ways(shards, answers_all=answers_all)
        self._keeper = keeper
        self._users = []
        self.gateway = self._open_gateway()
        record = {
            "schema": DIRECTORY_SCHEMA,
            "protocol": PROTOCOL_VERSION,
            "state": "serving",
            "namespace": "small",
            "run": self.gateway.address.incarnation,
            "app": APP,
            "app_path": [],
            "settings": Settings(shards=shards).model_dump(mode="json"),
            "owner": this_process(),
            "keeper": keeper,
            "services": [],
            "shards": shards,
            "gateway": self.gateway.address,
            "input_shapes": {saga.name: shape_of(saga) for saga in app.flows},
        }
        self.record = DeploymentRecord(**(record | more))
        self.directory.write_record(self.record)

    def stop(self) -> None:
        self._close_gateway()
        self.directory.write_record(stopped(self.record))
        self._lock.release()

    def begin_restart(self) -> None:
        """Stop serving, as `raytx reload` does, but keep the process and its lock."""
        self.directory.write_record(starting_again(self.record))
        self._users = self.gateway.users()
        self._close_gateway()

    def end_restart(self) -> None:
        self.ways = Ways(len(self.ways.shards), answers_all=True)
        self.gateway = self._open_gateway()
        address = self.gateway.address
        self.record = msgspec.structs.replace(self.record, run=address.incarnation, gateway=address)
        self.directory.write_record(self.record)

    def _open_gateway(self) -> Gateway:
        unused = None if self._keeper else self.unused.set
        return Gateway(lambda: self.ways, lambda _: [], lambda _: "", unused, returning=self._users)

    def _close_gateway(self) -> None:
        for shard in self.ways.shards.values():
            asyncio.run_coroutine_threadsafe(shard.endpoint.close(), self.gateway._loop).result()
        self.gateway.close()


@contextmanager
def in_a_process(data: Path, *shards: int) -> Iterator[subprocess.Popen[str]]:
    """Run a deployment in a separate process, and stop both afterwards."""
    command = [sys.executable, __file__, str(data), *map(str, shards)]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "serves\n"
        yield process


if __name__ == "__main__":
    deployment = SmallDeployment(sys.argv[1], *map(int, sys.argv[2:]), keeper=len(sys.argv) > 2)
    sys.stdout.write("serves\n")
    sys.stdout.flush()
    sys.stdin.read()
    deployment.stop()
