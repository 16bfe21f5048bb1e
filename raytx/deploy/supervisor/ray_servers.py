"""Starts the server processes of a private Ray head."""

import os
import site
import socket
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

from ray import _raylet
from ray._private import services
from ray._private.node import Node
from ray._private.parameter import RayParams

from raytx.deploy.record import START_S_MAX, poll
from raytx.deploy.supervisor import ray_worker, worker_setup
from raytx.lending import patches

# How many consecutive ports to try, starting at the preferred port.
_TRIES = 100
# The object store can be small, because it stays empty. Ray inlines every message of raytx.
OBJECT_STORE_BYTES = 100 * 1024 * 1024
# With any other address, even one on loopback, Ray's servers listen on all interfaces.
LOOPBACK = "127.0.0.1"
# The parameter for each port of Ray's agents, and the constant with the name of the port's file.
_AGENT_PORTS = {
    "metrics_agent_port": "METRICS_AGENT_PORT_NAME",
    "metrics_export_port": "METRICS_EXPORT_PORT_NAME",
    "dashboard_agent_listen_port": "DASHBOARD_AGENT_LISTEN_PORT_NAME",
    "runtime_env_agent_port": "RUNTIME_ENV_AGENT_PORT_NAME",
}


class ReservedPorts:
    """Keeps ports free for a head's servers, which take several seconds to start listening."""

    def __init__(self) -> None:
        self._resources = ExitStack()

    def reserve_any(self) -> int:
        """Reserve and return a free port, so that the kernel gives it to no other socket.

        A server with SO_REUSEADDR can still listen on the port, since the reserving socket does not
        listen.
        """
        holder = self._resources.enter_context(_reusing_socket())
        holder.bind(("", 0))
        return int(holder.getsockname()[1])

    def reserve_from(self, preferred: int) -> int:
        """Return the first free port from this number up that no head has reserved, or else 0."""
        for port in range(preferred, preferred + _TRIES):
            with ExitStack() as attempt, _reusing_socket() as probe, suppress(OSError):
                # Two heads could both bind the port, but only one can bind this abstract name; see
                # unix(7).
                attempt.enter_context(socket.socket(socket.AF_UNIX)).bind(f"\0raytx-port-{port}")
                probe.bind(("127.0.0.1", port))
                self._resources.push(attempt.pop_all())
                return port
        return 0

    def release(self) -> None:
        self._resources.close()


def _reusing_socket() -> socket.socket:
    made = socket.socket()
    made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return made


class RayServers(Node):  # type: ignore[misc]  # Ray is untyped
    """The servers of a private head, which are a subset of the servers that `ray.init` starts.

    The autoscaler, log monitor and API server would take a third of the startup time. The API
    server, which is also the dashboard, takes longer to start than everything else. It is therefore
    started last, if at all. `raylet_started` receives the raylet's pid as soon as there is one.
    """

    def __init__(
        self,
        temp_dir: Path,
        ports: ReservedPorts,
        dashboard_port: int,
        raylet_started: Callable[[int], None],
    ) -> None:
        self._ports = ports
        self._raylet_started = raylet_started
        parameters = RayParams(
            # The CPU count also limits how many workers start at once.
            num_cpus=min(max(os.cpu_count() or 1, 2), 4),
            node_ip_address=LOOPBACK,
            # Ray would mistake any VFIO device for a TPU and query Google's metadata server about
            # it.
            resources={"TPU": 0},
            worker_path=ray_worker.__file__,
            setup_worker_path=worker_setup.__file__,
            object_store_memory=OBJECT_STORE_BYTES,
            temp_dir=str(temp_dir),
            dashboard_port=dashboard_port,
            no_monitor=True,
            include_log_monitor=False,
            **{name: ports.reserve_any() for name in _AGENT_PORTS},
        )
        super().__init__(
            parameters, head=True, shutdown_at_exit=False, spawn_reaper=True, ray_init_cluster=True
        )

    def start_ray_processes(self) -> None:
        """Start the raylet, and wait until it has registered, which Ray would do for only 30 s."""
        self._announce_agent_ports()
        super().start_ray_processes()
        self._raylet_started(self.pids()["raylet"])
        poll(lambda: self.exits() or self.get_gcs_client().get_all_node_info(), bool, START_S_MAX)
        if exits := self.exits():
            raise ChildProcessError(exits)

    def pids(self) -> dict[str, int]:
        return {name: self.all_processes[name][0].process.pid for name in ("gcs_server", "raylet")}

    def exits(self) -> str:
        """Describe the servers that have exited, or return ""."""
        return ", ".join(
            f"{name} exited with code {process.returncode}"
            for name, process in self.dead_processes()
        )

    def _announce_agent_ports(self) -> None:
        """Write the files in which the agents report their ports, so that nothing waits for them.

        The raylet aborts if a file is missing after 15 s. The monitoring agent writes its last file
        only after it has imported every module of Ray's dashboard. Ray 2.52 has no such files.
        """
        for parameter, constant in _AGENT_PORTS.items():
            if name := getattr(_raylet, constant, None):
                port = getattr(self._ray_params, parameter)
                _raylet.persist_port(self.get_session_dir_path(), self._node_id, name, port)  # type: ignore[attr-defined]

    def start_api_server(self, **_options: Any) -> None:
        self._webui_url = ""

    def start_dashboard(self) -> None:
        """Start the API server now and wait until it listens.

        Even with usage statistics off, the API server queries cloud metadata addresses to find out
        where it runs, unless `~/ray_bootstrap_config.yaml` exists. The API server therefore gets
        its own home directory that contains this file. Ray offers no argument for setting the API
        server's environment.
        """
        home = Path(self.get_session_dir_path(), "dashboard_home")
        home.mkdir(exist_ok=True)
        (home / "ray_bootstrap_config.yaml").write_text("{}")
        # Packages from `pip install --user` must still be found in the real home directory.
        variables = {"HOME": str(home), "PYTHONUSERBASE": site.getuserbase()}
        start_process = partial(services.start_ray_process, env_updates=variables)
        with patches.installed("ray._private.services:start_ray_process", start_process):
            super().start_api_server(include_dashboard=True, raise_on_failure=True)

    def _get_unused_port(self, _allocated_ports: object = None) -> int:
        """Choose a port and reserve it.

        Ray 2.52 does not reserve the port of its GCS, so another program could take it first.
        """
        return self._ports.reserve_any()
