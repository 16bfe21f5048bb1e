"""One Ray node as a process of its own, for a cluster of several nodes on one machine.

Run as `python -m raytx.loadgen.chaos.ray_node`, perhaps in a network namespace. It prints one JSON
line when it is ready, and ends when its stdin is closed; the kernel ends the node's servers with
it.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Sequence
from typing import Any

from ray._private.node import Node
from ray._private.parameter import RayParams

OBJECT_STORE_BYTES = 100 * 1024 * 1024


class _Lean(Node):  # type: ignore[misc]  # Ray is untyped
    """A node without the dashboard, which is not needed here."""

    def start_api_server(self, **_options: Any) -> None:
        """Start no dashboard."""
        self._webui_url = ""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a node until stdin is closed; return the exit code."""
    options = _parse(arguments)
    parameters = RayParams(
        num_cpus=4,
        object_store_memory=OBJECT_STORE_BYTES,
        temp_dir=options.temp_dir,
        node_ip_address=options.ip,
        resources=json.loads(options.resources),
        dashboard_agent_listen_port=0,
        no_monitor=True,
        include_log_monitor=False,
        gcs_address=options.gcs or None,
        node_manager_port=0,
        gcs_server_port=options.port,
    )
    node = _Lean(parameters, head=not options.gcs, shutdown_at_exit=False, spawn_reaper=True)
    raylet = node.all_processes["raylet"][0].process
    sys.stdout.write(json.dumps({"gcs": node.gcs_address, "raylet": raylet.pid}) + "\n")
    sys.stdout.flush()
    if options.end_with_raylet:
        raylet.wait()
    else:
        sys.stdin.read()
    node.kill_all_processes(check_alive=False, allow_graceful=False, wait=True)
    return 0


def _parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m raytx.loadgen.chaos.ray_node", description="One Ray node."
    )
    parser.add_argument(
        "--temp-dir", required=True, help="the cluster's private directory, a short path"
    )
    parser.add_argument("--ip", required=True, help="the node's address")
    parser.add_argument("--gcs", default="", help="address of the GCS; default: start a head")
    parser.add_argument("--resources", default="{}", help="JSON")
    parser.add_argument("--port", type=int, help="of a head's GCS; default: a free one")
    parser.add_argument("--end-with-raylet", action="store_true", help="instead of with stdin")
    return parser.parse_args(arguments)


if __name__ == "__main__":
    sys.exit(main())
