"""Every event that is written to the log files in `DIR/logs`, by its highest level.

docs/reference/telemetry.md lists them.
"""

from __future__ import annotations

from typing import Final

EVENTS: Final = {
    "CRITICAL": {
        "unknown_to_log": "a service has a step of a transaction that the log does not know: "
        "stop the deployment and find out why",
        "fenced_by_foreign_epoch": "a service has a newer epoch than the log has given out: "
        "stop the deployment and find out why",
        "history_cut": "PostgreSQL has lost confirmed commits in a failover or a restore; with "
        "their number",
        "stuck": "work made no progress for `stuck_after_ms`: the process ends and is restarted",
        "crashed": "an unexpected exception: a shard or the log restarts from what is durable",
    },
    "ERROR": {
        "parked": "a step needs an operator",
        "quarantined": "a step or query has crashed or hung its service repeatedly, and is refused",
        "violation": "a message that the protocol forbids in the ledger's state",
        "refused": "an actor does not serve, since its database is refused",
        "store_refused": "a database is missing, damaged or an older copy",
        "store_unavailable": "a database cannot be opened or reached for now",
        "disk_full": "no new transaction begins until the disk has room",
        "builder_failed": "a saga's request builder raised; with its traceback",
        "handler_failed": "a service's code raised; with its traceback",
        "unknown_step": "an answer for a step that the shard does not know",
        "call_failed": "an actor's method raised while it was called",
        "connection_broken": "an answer could not be read",
        "tracing_failed": "the tracer provider or its exporter raised: this process stops tracing",
        "client_failed": "a bug in a client, or an answer that it cannot read: "
        "its callers get `E_UNREACHABLE`",
        "actor_moved": "its node cannot use the database while another one can: it starts there",
        "actor_replaced": "the supervisor has created an actor that Ray does not start again",
        "head_lost": "Ray's GCS or raylet ended: the deployment is restarted",
        "start_failed": "a deployment did not start",
        "fatal": "a process ends because of an error of its disk or database",
    },
    "WARNING": {
        "paused": "an operator has paused a saga or a service",
        "resumed": "an operator has ended a pause",
        "breaker_opened": "a service does not answer: new transactions that need it are refused",
        "provider_breaker_opened": "the provider that a service calls does not answer: the same",
        "no_quarantine": "a service cannot create the file in which it notes the running handler",
        "service_lost": "a call to a service failed",
        "in_doubt": "prepared rows have got no decision for `in_doubt_after_ms`",
        "owner_unreachable": "a service cannot ask the owner of a transaction for its decision",
        "superseded": "another process has taken over; this one ends",
        "ask_failed": "an outside call of a service failed",
        "reload_failed": "the new code does not run; the deployment continues with the old code",
        "dashboard_failed": "Ray's dashboard did not start; nothing else depends on it",
        "purge_failed": "old rows could not be deleted",
        "metrics_failed": "metrics could not be handed to Ray; logged once",
        "checkpoint_held": "a process reads an old state of a database, "
        "so its write-ahead log grows",
        "exposed": "Ray's authentication is off, and other machines can reach it",
        "indirect": "no direct connection to an actor: it is called through Ray for a while",
        "not_listening": "no process can connect to this actor for now",
        "connection_refused": "a connection did not send what a process of this deployment sends; "
        "logged for the 1st, 10th, 100th ... of a reason",
    },
    "INFO": {
        "draining": "a shard begins no new transactions (`raytx down --drain`)",
        "breaker_closed": "a service answers again",
        "provider_breaker_closed": "the provider that a service calls answers again",
        "migrated": "a database of an older release was brought up to date",
        "room_again": "the disk has room again",
        "serving": "a process serves",
        "reloading": "the deployment is restarted with new code (`raytx reload`)",
        "recovered": "a shard has taken over the open transactions of its partitions",
        "partitions_taken": "a shard owns partitions under a new epoch",
        "aborted": "a transaction was aborted, and why",
        "stopped": "a deployment has stopped",
    },
    "DEBUG": {
        "step": "an answer of a service",
        "outcome": "an outcome that was returned to a caller",
        "retry": "a step is tried again",
        "attempt_timeout": "an attempt was not answered in time",
    },
}
