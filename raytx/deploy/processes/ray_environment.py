"""Selects the RAY_* environment variables that a private head inherits.

Shells, containers and Ray tasks set such variables to describe other clusters, for example a
cluster's store, address, namespace and worker hooks. Ray reads most of the variables on import, so
a process that starts a head must be launched with `supervisor_environment`.
"""

from collections.abc import Mapping

PREFIX = "RAY_"
# This variable holds the import path of the app that `preload_app` imports.
PRELOADED_APP = "RAYTX_PRELOADED_APP"
KEPT = (
    # Where Ray's dashboard finds Grafana and Prometheus.
    "RAY_GRAFANA_",
    "RAY_PROMETHEUS_",
    # Whether the dashboard may take stack traces and profiles.
    "RAY_DASHBOARD_ENABLE_PROFILING",
    # How often Ray exports metrics.
    "RAY_metrics_report_interval_ms",
    # The size and number of Ray's log files.
    "RAY_ROTATION_",
    # Ray's simulated failures.
    "RAY_testing_",
)
_UV = "RAY_ENABLE_UV_RUN_RUNTIME_ENV"
SETTINGS = {
    # This setting makes the head's processes use 127.0.0.1 as the machine's address, on Linux too.
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
    # By default Ray gives workers a lower priority than the driver, but in raytx the workers do the
    # real work.
    "RAY_worker_niceness": "0",
    # With these settings, callers notice an actor's death and restart in 0.3 s instead of 2 s.
    "RAY_timeout_ms_task_wait_for_death_info": "50",
    "RAY_core_worker_internal_heartbeat_ms": "50",
    # Ray would otherwise kill the largest workers when 95 % of the machine's memory is in use, even
    # if other programs are using that memory.
    "RAY_memory_monitor_refresh_ms": "0",
    # Ray's limits for the start of a process suit only an idle machine. raytx has its own.
    "RAY_worker_register_timeout_seconds": "1200",
    "RAY_agent_register_timeout_ms": "1200000",
    "RAY_DASHBOARD_STARTUP_TIMEOUT_S": "1200",
    "RAY_gcs_rpc_server_connect_timeout_s": "30",
    "RAY_raylet_client_num_connect_attempts": "60",
    # Under `uv run` Ray would copy the working directory, databases included, to every worker.
    _UV: "0",
    # Disable Ray's OpenTelemetry exporter, which appends _1 to the names of gauges.
    "RAY_enable_open_telemetry": "0",
    # Ray would otherwise drop log lines that differ only in their digits, such as ids and amounts.
    "RAY_DEDUP_LOGS": "0",
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "0",
    # Each of Ray's processes would otherwise log pages of statistics every minute.
    "RAY_event_stats": "0",
    "RAY_event_stats_print_interval_ms": "3600000",
}
_ON_CLUSTER = {
    _UV: "0",
    # In a Ray job, Ray would otherwise refuse a working directory beside the job's own.
    "RAY_OVERRIDE_JOB_RUNTIME_ENV": "1",
}


def changes_for_head(environment: Mapping[str, str]) -> dict[str, str | None]:
    """Return the environment changes needed to start a head; None means to remove the variable."""
    foreign = [
        name for name in environment if name.startswith(PREFIX) and not name.startswith(KEPT)
    ]
    return dict.fromkeys(foreign) | SETTINGS


def supervisor_environment(environment: Mapping[str, str], *, own_head: bool) -> dict[str, str]:
    """Return the environment for a new supervisor.

    A supervisor that joins a cluster keeps its RAY_* variables.
    """
    changes = changes_for_head(environment) if own_head else _ON_CLUSTER
    return {
        name: value for name, value in (dict(environment) | changes).items() if value is not None
    }
