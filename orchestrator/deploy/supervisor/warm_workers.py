"""Warm workers: idle processes in which an actor that died restarts without waiting for Python.

Starting an interpreter and importing Ray and the app takes most of the time between an actor's
death and its successor's first reply. For a restarted actor Ray takes an idle worker that has run
nothing yet, if there is one; so an own head keeps some. Ray imports the modules in them beforehand
(`preload_python_modules`, see `raytx.orchestrator.deploy.supervisor.ray_head`).
"""

from __future__ import annotations

import contextlib
import threading
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import grpc
import psutil
import ray
from ray._private.grpc_utils import init_grpc_channel
from ray.core.generated.common_pb2 import Language
from ray.core.generated.node_manager_pb2 import PrestartWorkersRequest
from ray.core.generated.node_manager_pb2_grpc import NodeManagerServiceStub

if TYPE_CHECKING:
    from collections.abc import Sequence

# Enough for a service and the shard or the log that dies with it
WARM_WORKERS = 2
# Ray reports no event when a worker is taken. The next one must not start so soon that it competes
# with the recovery.
PERIOD_S = 2.0
# As in Ray's own processes: HTTP_PROXY is not meant for them
CHANNEL_OPTIONS = (("grpc.enable_http_proxy", 0),)
# Ray reports no event when a worker is ready either
_POLL_S = 0.05
# Workers that were idle for so long are replaced
_KEPT_S = 24 * 3_600
_ANSWER_S = 60.0
# In the command line of a worker without an actor: once it is ready, and before
_READY, _STARTING = b"ray::IDLE", (b"ray_worker.py", b"fork_server")


class WarmWorkers:
    """Keeps idle workers on the node of this process until it is closed.

    A failure is harmless: an actor then waits until a process has started.

    Args:
        parents: pids of the processes that start the node's workers.
    """

    def __init__(self, parents: Sequence[int]) -> None:
        self._parents = parents
        self._closed = threading.Event()
        self._channel = init_grpc_channel(_address(), CHANNEL_OPTIONS)
        job = bytes.fromhex(ray.get_runtime_context().get_job_id())
        threading.Thread(
            target=self._run, args=(job,), name="raytx-warm-workers", daemon=True
        ).start()

    def wait(self, timeout_s: float) -> bool:
        """Wait until all of them are ready; returns whether they are."""
        end_s = time.monotonic() + timeout_s
        while (
            sum(_has_title(pid, _READY) for pid in unassigned_workers(self._parents)) < WARM_WORKERS
        ):
            if time.monotonic() > end_s or self._closed.wait(_POLL_S):
                return False
        return True

    def close(self) -> None:
        """Keep no more workers, and cancel a request under way."""
        self._closed.set()
        self._channel.close()

    def _run(self, job: bytes) -> None:
        prestart = NodeManagerServiceStub(self._channel).PrestartWorkers
        while not self._closed.wait(PERIOD_S):
            # No file can be opened for now, the raylet has ended, or the channel is closed
            with contextlib.suppress(OSError, grpc.RpcError, ValueError):
                missing = WARM_WORKERS - len(unassigned_workers(self._parents))
                if missing > 0:
                    prestart(_request(job, missing), timeout=_ANSWER_S)


def unassigned_workers(parents: Sequence[int]) -> list[int]:
    """Return the pids of workers without an actor, including those that are starting.

    Args:
        parents: pids of the processes that start the workers.
    """
    children = []
    for parent in parents:
        with contextlib.suppress(psutil.NoSuchProcess):
            children += psutil.Process(parent).children()
    return [child.pid for child in children if _has_title(child.pid, _READY, *_STARTING)]


def _has_title(pid: int, *names: bytes) -> bool:
    with contextlib.suppress(OSError):
        command = Path(f"/proc/{pid}/cmdline").read_bytes()
        return any(name in command for name in names)
    return False


def _request(job: bytes, number: int) -> Any:
    """Request that many more workers with this job's empty environment."""
    request = PrestartWorkersRequest(
        language=Language.PYTHON, job_id=job, keep_alive_duration_secs=_KEPT_S, num_workers=number
    )
    request.runtime_env_info.serialized_runtime_env = "{}"
    return request


def _address() -> str:
    own = ray.get_runtime_context().get_node_id()
    node = next(node for node in ray.nodes() if node["NodeID"] == own)
    return f"{node['NodeManagerAddress']}:{node['NodeManagerPort']}"
