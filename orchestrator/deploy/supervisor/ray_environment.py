"""Selects the RAY_* environment variables that a private head inherits.

Shells, containers and Ray tasks set such variables for other clusters: their store, address,
namespace and worker hooks. Ray reads most of them on import, so a process that starts a head must
be launched with `supervisor_environment`.
"""

from collections.abc import Mapping

PREFIX = "RAY_"
# The import path of the app that `preload_app` imports
PRELOADED_APP = "RAYTX_PRELOADED_APP"
KEPT = (
    # Where Ray's dashboard finds Grafana and Prometheus
    "RAY_GRAFANA_",
    "RAY_PROMETHEUS_",
    # How often Ray exports metrics
    "RAY_metrics_report_interval_ms",
    # Simulated failures
    "RAY_testing_",
)
_UV = "RAY_ENABLE_UV_RUN_RUNTIME_ENV"
SETTINGS = {
    # On Linux too, the head's own processes then keep 127.0.0.1 as this machine's address
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
    # Ray gives workers a lower priority than the driver, but here they are the service
    "RAY_worker_niceness": "0",
    # Callers learn of a death and of the restart in 0.3 s instead of 2 s
    "RAY_timeout_ms_task_wait_for_death_info": "50",
    "RAY_core_worker_internal_heartbeat_ms": "50",
    # Ray would kill the largest workers when 95 % of the machine's memory is used, by any program
    "RAY_memory_monitor_refresh_ms": "0",
    # Under `uv run` Ray would copy the working directory, databases included, to every worker
    _UV: "0",
    # Up to Ray 2.5x its newer exporter of metrics has no token for its own agent; later ones append
    # _1 to the name of a gauge
    "RAY_enable_open_telemetry": "0",
    # Ray would drop log lines that differ in digits only, such as ids and amounts
    "RAY_DEDUP_LOGS": "0",
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "0",
}


def changes_for_head(environment: Mapping[str, str]) -> dict[str, str | None]:
    """Return what to set, and to remove (None), in an environment before a head is started."""
    foreign = [
        name for name in environment if name.startswith(PREFIX) and not name.startswith(KEPT)
    ]
    return dict.fromkeys(foreign) | SETTINGS


def supervisor_environment(environment: Mapping[str, str], *, own_head: bool) -> dict[str, str]:
    """Return a new supervisor's environment; one that joins a cluster keeps its RAY_* variables."""
    changes = changes_for_head(environment) if own_head else {_UV: "0"}
    return {
        name: value for name, value in (dict(environment) | changes).items() if value is not None
    }
