"""Orders placed with Restate: one server with its log on disk, and one process of handlers."""

import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import aiohttp

from benchmarks.run_plan import Measured, Plan, data_directory
from benchmarks.systems import rivals
from benchmarks.systems.rivals import AsyncPort
from raytx.loadgen.chaos.ray_cluster import free_port
from raytx.loadgen.clients.cpu_usage import Meter, Usage, status_of
from raytx.loadgen.workloads.workload import OPEN_BOOKS, PLACE_ORDER

HOST = "127.0.0.1"
START_S_MAX = 60.0
_POLL_S = 0.2
_SETTINGS = {
    # On two cores, this is quicker than the default of 24.
    "RESTATE_DEFAULT_NUM_PARTITIONS": "1",
    "RESTATE_LISTEN_MODE": "tcp",
    "RESTATE_BIND_IP": HOST,
    "RESTATE_ADMIN__DISABLE_WEB_UI": "true",
    "RESTATE_LOG_FILTER": "error",
    "RESTATE_DISABLE_TELEMETRY": "true",
    "DO_NOT_TRACK": "1",
}


def run(plan: Plan) -> Measured:
    node, ingress, admin, handlers = (free_port(HOST) for _ in range(4))
    with data_directory(plan) as data:
        settings = _SETTINGS | {
            "RESTATE_BASE_DIR": str(data),
            "RESTATE_BIND_PORT": str(node),
            "RESTATE_INGRESS__BIND_PORT": str(ingress),
            "RESTATE_ADMIN__BIND_PORT": str(admin),
        }
        server_command = [*_slow_syncs(plan, data.parent), "restate-server", "--no-logo"]
        handlers_command = [sys.executable, "-m", f"{__package__}.restate_handlers", str(handlers)]
        with (
            _running(server_command, settings) as server_pid,
            _running(handlers_command, {}) as handlers_pid,
        ):
            pids = {"server": server_pid, "handlers": handlers_pid}
            return _measure(plan, Restate(ingress, admin, handlers), pids)


class Restate:
    """A client of the server. Its methods run on the loop of an `AsyncPort`."""

    _http: aiohttp.ClientSession

    def __init__(self, ingress_port: int, admin_port: int, handlers_port: int) -> None:
        self._shop = f"http://{HOST}:{ingress_port}/Shop"
        self._admin = f"http://{HOST}:{admin_port}"
        self._handlers = f"http://{HOST}:{handlers_port}"

    async def connect(self) -> None:
        connector = aiohttp.TCPConnector(limit=0)
        self._http = aiohttp.ClientSession(connector=connector, raise_for_status=True)

    async def close(self) -> None:
        await self._http.close()

    async def register(self) -> None:
        """Register the handlers, and check that the server can call them."""
        await self._post(f"{self._admin}/deployments", {"uri": self._handlers})
        await self.adds_up(0)

    async def submit(self, handler: str, key: str, data: dict[str, Any]) -> str:
        request = {"key": key, "input": data}
        return str(await self._post(f"{self._shop}/{handler}", request, {"idempotency-key": key}))

    async def adds_up(self, orders: int) -> bool:
        return bool(await self._post(f"{self._shop}/adds_up", orders))

    async def stored_orders(self) -> int:
        query = (
            "SELECT count(*) AS orders FROM sys_invocation "
            "WHERE target_handler_name = 'place_order' AND completion_result = 'success'"
        )
        accept = {"accept": "application/json"}
        answer = await self._post(f"{self._admin}/query", {"query": query}, accept)
        return int(answer["rows"][0]["orders"])

    async def _post(self, url: str, body: Any, headers: Mapping[str, str] | None = None) -> Any:
        async with self._http.post(url, json=body, headers=headers) as response:
            return await response.json()


def _measure(plan: Plan, restate: Restate, pids: Mapping[str, int]) -> Measured:
    port = AsyncPort({name: partial(restate.submit, name) for name in (OPEN_BOOKS, PLACE_ORDER)})

    def start_meter() -> Callable[[], Usage]:
        return Meter(lambda: [status_of(role, role, pid) for role, pid in pids.items()]).stop

    def adds_up(orders: int) -> bool:
        return port.run(restate.adds_up(orders)) and port.run(restate.stored_orders()) == orders

    with closing(port):
        port.run(restate.connect())
        try:
            _register(port, restate)
            measured = rivals.measure(port, plan, adds_up, start_meter)
        finally:
            port.run(restate.close())
    # The library that counts syncs cannot see those of the server.
    measured.figures.pop("syncs_per_order", None)
    return measured


def _register(port: AsyncPort, restate: Restate) -> None:
    deadline_s = time.monotonic() + START_S_MAX
    while True:
        try:
            return port.run(restate.register())
        except aiohttp.ClientError:
            if time.monotonic() > deadline_s:
                raise
            time.sleep(_POLL_S)


def _slow_syncs(plan: Plan, folder: Path) -> list[str]:
    """Return the command prefix that delays the server's syncs.

    The server is linked statically, so it loads no library. strace stops it only at its syncs.
    """
    if not plan.sync_delay_ms:
        return []
    calls = "fsync,fdatasync"
    delay = f"--inject={calls}:delay_enter={round(plan.sync_delay_ms * 1_000)}"
    output = f"--output={folder / 'syncs'}"
    return ["strace", "-D", "-f", "--seccomp-bpf", f"--trace={calls}", delay, output]


@contextmanager
def _running(command: Sequence[str], settings: Mapping[str, str]) -> Iterator[int]:
    with subprocess.Popen(command, env={**os.environ, **settings}) as process:  # noqa: S603 - fixed commands
        try:
            yield process.pid
        finally:
            process.kill()
