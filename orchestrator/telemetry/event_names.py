"""Every event that is written to the log files in `DIR/logs`, by its highest level.

docs/reference/telemetry.md lists them.
"""

from __future__ import annotations

from typing import Final

EVENTS: Final = {
    "CRITICAL": {
        "unknown_to_log": "a service holds a step that the log does not know; stop the "
        "deployment and investigate",
        "fenced_by_foreign_epoch": "a service has seen an epoch that the log never issued; stop "
        "the deployment and investigate",
        "history_cut": "PostgreSQL lost confirmed commits in a failover or restore",
        "stuck": "a process made no progress for `stuck_after_ms`, and restarts",
        "crashed": "a shard or the log restarts after an unexpected exception",
    },
    "ERROR": {
        "parked": "a step needs an operator",
        "quarantined": "a step or query has crashed or hung its service repeatedly, and is refused",
        "violation": "a message contradicts the ledger",
        "refused": "an actor cannot serve because its database was refused",
        "store_refused": "a database is missing, damaged or an older copy",
        "store_unavailable": "a database is temporarily unavailable",
        "disk_full": "new transactions are rejected until the disk has space",
        "builder_failed": "a request builder raised an exception",
        "handler_failed": "a service's code raised an exception",
        "unknown_step": "a shard received a reply for an unknown step",
        "call_failed": "an actor's method raised an exception",
        "connection_broken": "an answer could not be read",
        "tracing_failed": "a process stopped tracing because its provider or exporter failed",
        "client_failed": "a client failed internally; its callers get `E_UNREACHABLE`",
        "actor_moved": "an actor moved to a node that can reach the database",
        "actor_replaced": "the supervisor replaced an actor that Ray did not restart",
        "head_lost": "Ray's GCS or raylet exited, so the deployment restarts",
        "start_failed": "a deployment did not start",
        "fatal": "a process exits because of a disk or database error",
    },
    "WARNING": {
        "paused": "an operator has paused a saga or a service",
        "resumed": "an operator has ended a pause",
        "breaker_opened": "a service is unresponsive, so transactions that need it are rejected",
        "provider_breaker_opened": "a service's provider is unresponsive, so transactions that "
        "need it abort",
        "no_quarantine": "a service cannot create the file in which it notes the running handler",
        "service_lost": "a call to a service failed",
        "in_doubt": "prepared steps have had no decision for `in_doubt_after_ms`",
        "owner_unreachable": "a service cannot reach a shard to ask for a decision",
        "superseded": "a process exits because another has taken over",
        "ask_failed": "an external call failed",
        "reload_failed": "the new code failed to start, so the old code keeps running",
        "dashboard_failed": "Ray's dashboard did not start; nothing else depends on it",
        "purge_failed": "old rows could not be deleted",
        "metrics_failed": "metrics could not be sent to Ray; logged once",
        "checkpoint_held": "a long-running reader is making a write-ahead log grow",
        "exposed": "Ray's authentication is off, and other machines can reach it",
        "indirect": "calls to an actor temporarily go through Ray",
        "not_listening": "an actor temporarily accepts no connections",
        "connection_refused": "an invalid connection was closed; logged for the 1st, 10th, "
        "100th, ... per reason",
    },
    "INFO": {
        "draining": "a shard has started to drain",
        "breaker_closed": "a service is responding again",
        "provider_breaker_closed": "a service's provider is responding again",
        "migrated": "a database from an older release was migrated",
        "room_again": "the disk has space again",
        "serving": "a process is ready",
        "reloading": "the deployment is restarting with new code",
        "recovered": "a shard has recovered its open transactions",
        "partitions_taken": "a shard owns partitions under a new epoch",
        "aborted": "a transaction was aborted",
        "stopped": "a deployment has stopped",
    },
    "DEBUG": {
        "step": "a service replied",
        "outcome": "an outcome was returned to a caller",
        "retry": "a step is being retried",
        "attempt_timeout": "an attempt timed out",
    },
}
