"""Every metric: its name, type, description and labels. No metric is labelled by transaction."""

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
    # Rises from 0 at the start of its process.
    COUNTER = "counter"
    GAUGE = "gauge"
    HISTOGRAM = "histogram"


class Metric(NamedTuple):
    """A metric; its name ends with its unit."""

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
    Metric("rejected", Type.COUNTER, "Submits rejected before they started", ("code",)),
    Metric("open", Type.GAUGE, "Open transactions in a shard"),
    Metric(
        "decide_ms",
        Type.HISTOGRAM,
        "Time from acceptance to the durable decision",
        ("saga", "outcome"),
    ),
    Metric(
        "end_ms",
        Type.HISTOGRAM,
        "Time from the decision to the last acknowledgement",
        ("saga", "outcome"),
    ),
    Metric(
        "step_ms",
        Type.HISTOGRAM,
        "Time from a step's first attempt to its reply; phase is prepare or finish",
        ("service", "step", "phase"),
    ),
    Metric(
        "retries",
        Type.COUNTER,
        "Replies that cause a retry: not yet, or a transient error",
        ("service", "code"),
    ),
    Metric(
        "timeouts",
        Type.COUNTER,
        "Attempts that timed out, other than after a not-yet reply",
        ("service",),
    ),
    Metric("parkings", Type.COUNTER, "Steps that were parked", ("service", "code")),
    Metric("fenced", Type.COUNTER, "Rejections of a shard's stale epoch"),
    Metric("service_lost", Type.COUNTER, "Service outages seen by a shard", ("service",)),
    Metric(
        "breaker",
        Type.GAUGE,
        "Circuit breaker of a service: 0 closed, 1 half open, 2 open",
        ("service",),
    ),
    Metric("waiting", Type.GAUGE, "Steps waiting for a service's reply", ("service",)),
    Metric("lock_waits", Type.COUNTER, "Steps that had to wait for a lock", ("service",)),
    Metric("lock_restarts", Type.COUNTER, "Restarts after a lock conflict", ("saga",)),
    Metric("wakes", Type.COUNTER, "Flows that woke from a wait"),
    Metric("outstanding", Type.GAUGE, "Queued or unanswered messages to a service", ("service",)),
    Metric("append_queue", Type.GAUGE, "Records waiting for a shard's next append"),
    Metric("append_records", Type.HISTOGRAM, "Records per append"),
    Metric("append_ms", Type.HISTOGRAM, "Time until an append is durable, including retries"),
    Metric("partitions", Type.GAUGE, "Partitions that a shard holds"),
)
_LOG = (
    Metric("log_appends", Type.COUNTER, "Appends stored"),
    Metric("log_records", Type.COUNTER, "Records stored"),
    Metric("log_commit_records", Type.HISTOGRAM, "Records per commit"),
    Metric("log_queue", Type.GAUGE, "Appends and jobs waiting for the log's next commit"),
    Metric("log_open", Type.GAUGE, "Open transactions in the log"),
    Metric("parked", Type.GAUGE, "Transactions with a parked step"),
    Metric("parked_steps", Type.GAUGE, "Parked steps", ("code",)),
    Metric("database_away", Type.GAUGE, "1 while the log waits for PostgreSQL, else 0"),
    Metric(
        "database_losses",
        Type.GAUGE,
        "Failovers and restores in the last 24 hours that may have lost commits",
    ),
    Metric("lost_decisions", Type.GAUGE, "Decisions that PostgreSQL lost in the last 24 hours"),
    Metric("disk_free_bytes", Type.GAUGE, "Free space in the data directory"),
    Metric("log_files_bytes", Type.GAUGE, "Size of the JSON log files of all processes"),
)
_SERVICE = (
    Metric("answers", Type.COUNTER, "Replies sent by a service", ("service", "message", "status")),
    Metric("batch_messages", Type.HISTOGRAM, "Messages per database transaction", ("service",)),
    Metric(
        "batch_ms",
        Type.HISTOGRAM,
        "Duration of a batch, including handlers and commit",
        ("service",),
    ),
    Metric("pending", Type.GAUGE, "Messages waiting for a service's next batch", ("service",)),
    Metric("held", Type.GAUGE, "Prepared steps without a decision", ("service",)),
    Metric("in_doubt", Type.GAUGE, "Prepared steps whose decision is overdue", ("service",)),
    Metric("inquiries", Type.COUNTER, "Requests for overdue decisions", ("service",)),
    Metric("lock_holders", Type.GAUGE, "Transactions that hold locks", ("service",)),
    Metric("lock_waiters", Type.GAUGE, "Steps waiting for a lock", ("service",)),
    Metric("locked_keys", Type.GAUGE, "Keys that are locked", ("service",)),
    Metric("lock_wait_ms", Type.HISTOGRAM, "Time that a step waited for locks", ("service",)),
    Metric("wounds", Type.COUNTER, "Requests that a younger lock holder give way", ("service",)),
)
_STORED = (
    Metric("commit_ms", Type.HISTOGRAM, "Duration of a database commit, including fsync"),
    Metric("database_bytes", Type.GAUGE, "Size of a database with its write-ahead log"),
)
_EVERY = (
    Metric("serving", Type.GAUGE, "1 while an actor is serving, else 0"),
    Metric("epoch", Type.GAUGE, "A shard's highest partition epoch, or a database's owner epoch"),
    Metric("restarts", Type.GAUGE, "Restarts of an actor since the deployment started"),
    Metric(
        "connections_refused",
        Type.COUNTER,
        "Connections closed because of invalid input",
        ("reason",),
    ),
)
METRICS: dict[str, Metric] = {
    metric.name: metric for metric in (*_SHARD, *_LOG, *_SERVICE, *_STORED, *_EVERY)
}


def described(name: str) -> tuple[str, tuple[str, ...]]:
    """Return the description and labels of an exported metric, or raise KeyError.

    `name` has no prefix and no `_total`. The actor and deployment labels are not included.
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
    """Derive a label that is stable across runs from the Ray namespace of one run."""
    return namespace.rpartition("-")[0]
