"""Every metric: its name, type, description and labels. No metric is labelled by transaction."""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple

PREFIX = "raytx_"
# Ray adds this prefix to the name of every metric.
RAY_PREFIX = "ray_"
# A label of every series: the actor that counted.
ACTOR = "actor"
# Another one: the data directory, the same at every start.
DEPLOYMENT = "deployment"
BUCKET, BUCKET_LABEL = "bucket", "le"
HISTOGRAM_PARTS = (BUCKET, "sum", "count")


class Type(StrEnum):
    """How a metric behaves."""

    # Rises from 0 at the start of its process.
    COUNTER = "counter"
    GAUGE = "gauge"
    HISTOGRAM = "histogram"


class Metric(NamedTuple):
    """One metric; its unit is the end of its name."""

    name: str
    type: Type
    about: str
    labels: tuple[str, ...] = ()


_SHARD = (
    Metric(
        "transactions",
        Type.COUNTER,
        "Transactions decided; the code of a commit is empty",
        ("saga", "outcome", "code"),
    ),
    Metric("rejected", Type.COUNTER, "Requests refused before anything was begun", ("code",)),
    Metric("open", Type.GAUGE, "Transactions that a shard holds open"),
    Metric(
        "decide_ms", Type.HISTOGRAM, "From accepted to the durable decision", ("saga", "outcome")
    ),
    Metric(
        "end_ms",
        Type.HISTOGRAM,
        "From the decision to the last acknowledgement",
        ("saga", "outcome"),
    ),
    Metric(
        "step_ms",
        Type.HISTOGRAM,
        "From the first attempt of a step's message to its answer; phase: prepare, or finish "
        "for commit, rollback and perform",
        ("service", "step", "phase"),
    ),
    Metric(
        "retries",
        Type.COUNTER,
        "Answers after which a shard tries again: not yet, or a transient error",
        ("service", "code"),
    ),
    Metric(
        "timeouts",
        Type.COUNTER,
        "Attempts that timed out and were repeated, except after the answer *not yet*",
        ("service",),
    ),
    Metric("parkings", Type.COUNTER, "Steps that were parked", ("service", "code")),
    Metric(
        "fenced", Type.COUNTER, "Times that a participant or the log refused a shard's stale epoch"
    ),
    Metric("service_lost", Type.COUNTER, "Outages of a service, as a shard saw them", ("service",)),
    Metric(
        "breaker",
        Type.GAUGE,
        "Circuit breaker of a service: 0 closed, 1 half open, 2 open",
        ("service",),
    ),
    Metric("waiting", Type.GAUGE, "Steps that wait for a service's answer", ("service",)),
    Metric(
        "outstanding",
        Type.GAUGE,
        "Messages to a service that are queued or not answered",
        ("service",),
    ),
    Metric("append_queue", Type.GAUGE, "Records of a shard that wait for the append under way"),
    Metric("append_records", Type.HISTOGRAM, "Records of one append to the log"),
    Metric(
        "append_ms", Type.HISTOGRAM, "From sending an append to its durable reply, repeats included"
    ),
    Metric("partitions", Type.GAUGE, "Partitions that a shard holds"),
)
_LOG = (
    Metric("log_appends", Type.COUNTER, "Appends that were stored"),
    Metric("log_records", Type.COUNTER, "Records that were stored"),
    Metric(
        "log_commit_records", Type.HISTOGRAM, "Records that shared one commit, and so one fsync"
    ),
    Metric("log_queue", Type.GAUGE, "Appends and jobs that wait for the log's next commit"),
    Metric("log_open", Type.GAUGE, "Transactions that have not ended, as the log knows it"),
    Metric("parked", Type.GAUGE, "Transactions with a parked step"),
    Metric("parked_steps", Type.GAUGE, "Parked steps", ("code",)),
    Metric("database_away", Type.GAUGE, "1 while the log waits for PostgreSQL, else 0"),
    Metric(
        "database_losses",
        Type.GAUGE,
        "Failovers and restores of the last 24 hours that lost commits, or may have",
    ),
    Metric("lost_decisions", Type.GAUGE, "Decisions that PostgreSQL lost in the last 24 hours"),
    Metric("disk_free_bytes", Type.GAUGE, "Room left on the disk of the data directory"),
    Metric("log_files_bytes", Type.GAUGE, "Size of the JSON log files of all processes"),
)
_SERVICE = (
    Metric(
        "answers",
        Type.COUNTER,
        "Answers of a service, by message and status",
        ("service", "message", "status"),
    ),
    Metric("batch_messages", Type.HISTOGRAM, "Messages in one local transaction", ("service",)),
    Metric(
        "batch_ms",
        Type.HISTOGRAM,
        "One local transaction: handlers, writes and commit",
        ("service",),
    ),
    Metric("pending", Type.GAUGE, "Messages that wait for a service's next batch", ("service",)),
    Metric(
        "held",
        Type.GAUGE,
        "Prepared rows: the service voted yes and has no decision yet",
        ("service",),
    ),
    Metric(
        "in_doubt",
        Type.GAUGE,
        "Prepared rows without a decision for so long that the service asks for it",
        ("service",),
    ),
    Metric("inquiries", Type.COUNTER, "Requests for the decision of rows in doubt", ("service",)),
)
_STORED = (
    Metric("commit_ms", Type.HISTOGRAM, "One commit of a database: write and fsync"),
    Metric("database_bytes", Type.GAUGE, "Size of a database with its write-ahead log"),
)
_EVERY = (
    Metric("serving", Type.GAUGE, "1 while an actor serves, else 0"),
    Metric(
        "epoch",
        Type.GAUGE,
        "A shard's highest partition epoch; for log and services the owner epoch of their database",
    ),
    Metric(
        "restarts", Type.GAUGE, "Recoveries in this run: starts of an actor after its first one"
    ),
    Metric(
        "connections_refused",
        Type.COUNTER,
        "Connections that an actor ended because of what they sent",
        ("reason",),
    ),
)
METRICS: dict[str, Metric] = {
    metric.name: metric for metric in (*_SHARD, *_LOG, *_SERVICE, *_STORED, *_EVERY)
}


def described(name: str) -> tuple[str, tuple[str, ...]]:
    """Description and labels of an exported metric, without the labels of actor and deployment.

    Args:
        name: without prefixes and `_total`.

    Raises:
        KeyError: no metric is exported under this name.
    """
    metric = METRICS.get(name)
    if metric is not None and metric.type is not Type.HISTOGRAM:
        return metric.about, metric.labels
    base, _, part = name.rpartition("_")
    metric = METRICS[base]
    if metric.type is not Type.HISTOGRAM or part not in HISTOGRAM_PARTS:
        raise KeyError(name)
    labels = (*metric.labels, BUCKET_LABEL) if part == BUCKET else metric.labels
    return f"{metric.about} ({part})", labels


def deployment_label(namespace: str) -> str:
    """The label of a data directory, from the Ray namespace of its actors in one run."""
    return namespace.rpartition("-")[0]
