"""Runs one Ray node as a separate process, which takes the options of `run` as a JSON argument.

It prints one JSON line when it is ready, and exits when its stdin is closed.
"""

import json
import sys
from typing import Any

from ray._private.node import Node
from ray._private.parameter import RayParams


class _NodeWithoutDashboard(Node):  # type: ignore[misc]  # Ray is untyped
    def start_api_server(self, **_options: Any) -> None:
        self._webui_url = ""


def run(
    directory: str,
    ip: str,
    gcs: str,
    resources: list[str],
    *,
    port: int | None = None,
    end_with_raylet: bool = False,
) -> None:
    """Join the cluster at `gcs`. If `gcs` is empty, start a head with its GCS on `port`."""
    parameters = RayParams(
        num_cpus=4,
        object_store_memory=100 << 20,
        temp_dir=directory,
        node_ip_address=ip,
        resources=dict.fromkeys(resources, 1_000),
        dashboard_agent_listen_port=0,
        no_monitor=True,
        include_log_monitor=False,
        gcs_address=gcs or None,
        node_manager_port=0,
        gcs_server_port=port,
    )
    node = _NodeWithoutDashboard(
        parameters, head=not gcs, shutdown_at_exit=False, spawn_reaper=True
    )
    sys.stdout.write(json.dumps({"gcs": node.gcs_address}) + "\n")
    sys.stdout.flush()
    if end_with_raylet:
        node.all_processes["raylet"][0].process.wait()
    else:
        sys.stdin.read()
    node.kill_all_processes(check_alive=False, allow_graceful=False, wait=True)


if __name__ == "__main__":
    run(**json.loads(sys.argv[1]))
