"""Every metric: its name, type, description and labels. No metric is labelled by transaction."""

from enum import StrEnum
from functools import partial
from typing import NamedTuple

PREFIX = "raytx_"
# Ray adds this prefix to the name of every metric.
RAY_PREFIX = "ray_"
# Every series has this label, which names the actor that recorded it.
ACTOR = "actor"
# Every series also has this label, which identifies the data directory across restarts.
DEPLOYMENT = "deployment"
BUCKET = "bucket"
BUCKET_LABEL = "le"
HISTOGRAM_PARTS = (BUCKET, "sum", "count")

# A prepared transaction of this age is a problem, because it blocks other programs.
VOTE_AGE_MS_MAX = 10_000


class Type(StrEnum):
    # A counter starts at 0 when its process starts, and only increases.
    COUNTER = "counter"
    GAUGE = "gauge"
    HISTOGRAM = "histogram"


class Metric(NamedTuple):
    """The definition of a metric. A metric's name ends with its unit."""

    name: str
    type: Type
    about: str
    labels: tuple[str, ...] = ()


def _metric(kind: Type, name: str, about: str, *labels: str) -> Metric:
    return Metric(name, kind, about, labels)


_counter = partial(_metric, Type.COUNTER)
_gauge = partial(_metric, Type.GAUGE)
_histogram = partial(_metric, Type.HISTOGRAM)

_SHARD = (
    _counter(
        "transactions",
        "Transactions decided; the code of a commit is empty",
        "saga",
        "outcome",
        "code",
    ),
    _counter("rejected", "Submits rejected before they started", "code"),
    _gauge("open", "Open transactions in a shard"),
    _histogram("decide_ms", "Time from acceptance to the durable decision", "saga", "outcome"),
    _histogram(
        "end_ms",
        "Time from the decision until every service has confirmed its steps",
        "saga",
        "outcome",
    ),
    _histogram(
        "step_ms",
        "Time from a step's first try to its reply; phase is prepare before the decision, and "
        "finish after it",
        "service",
        "step",
        "phase",
    ),
    _counter(
        "retries", "Replies that cause a retry: NotYet, or a transient error", "service", "code"
    ),
    _counter(
        "timeouts", "Tries of a step that timed out, other than after a NotYet reply", "service"
    ),
    _counter("parkings", "Steps that were parked", "service", "code"),
    _counter("fenced", "Messages rejected because their shard has been replaced"),
    _counter("service_lost", "Service outages seen by a shard", "service"),
    _gauge("breaker", "Circuit breaker of a service: 0 closed, 1 half open, 2 open", "service"),
    _gauge("waiting", "Steps for which a shard awaits a service's reply", "service"),
    _counter("lock_waits", "Steps that had to wait for a lock", "service"),
    _counter(
        "lock_restarts",
        "Times that a transaction gave up its locks and ran its steps again",
        "saga",
    ),
    _counter("chained", "Commits that depended on a commit that was not durable yet"),
    _counter("wakes", "Flows that woke from a wait"),
    _gauge(
        "outstanding",
        "Messages to a service that a shard has queued, or sent without an answer yet",
        "service",
    ),
    _gauge("append_queue", "Records waiting for a shard's next append"),
    _histogram("append_records", "Records per append"),
    _histogram("append_ms", "Time until an append is durable, including retries"),
    _gauge("stuck_schedules", "Schedules that cannot start their next tick"),
    _gauge("sales_held", "1 while a loss of commits keeps new orders from the providers, else 0"),
    _gauge("partitions", "Partitions that a shard holds"),
)
_LOG = (
    _counter("log_appends", "Appends stored"),
    _counter("log_records", "Records stored"),
    _histogram("log_commit_records", "Records per database commit of the log"),
    _gauge("log_queue", "Writes waiting for the log's next database commit"),
    _gauge("log_open", "Open transactions in the log, without sleeping flows"),
    _gauge("sleeping", "Flows that wait for an event or a timer", "saga"),
    _gauge(
        "deferred",
        "Committed transactions that wait on disk for an after-commit step",
        "service",
        "operation",
    ),
    _gauge("parked", "Transactions with a parked step"),
    _gauge("parked_steps", "Parked steps", "code"),
    _gauge(
        "aborted_without_caller",
        "Started or scheduled transactions that aborted with an `E_` code in the last 24 hours, "
        "other than by a cancel",
    ),
    _gauge("skipped_ticks", "Ticks that schedules skipped in the last 24 hours"),
    _gauge("database_away", "1 while the log waits for PostgreSQL, else 0"),
    _gauge("standbys", "Instances that are ready to take over; only with `--listen`"),
    _gauge(
        "database_losses", "Failovers and restores in the last 24 hours that may have lost commits"
    ),
    _gauge("lost_decisions", "Decisions that PostgreSQL lost in the last 24 hours"),
    _gauge("disk_free_bytes", "Free space in the data directory"),
    _gauge("log_files_bytes", "Size of the JSON log files of all processes"),
)
_SERVICE = (
    _counter("answers", "Replies sent by a service", "service", "message", "status"),
    _histogram("batch_messages", "Messages per database transaction", "service"),
    _histogram("batch_ms", "Duration of a batch, including handlers and commit", "service"),
    _gauge("pending", "Messages that a service has received but not yet handled", "service"),
    _gauge(
        "held",
        "Prepared steps without a decision; the gauge `holds` counts long-term reservations "
        "separately",
        "service",
    ),
    _gauge("in_doubt", "Prepared steps whose decision is overdue", "service"),
    _counter("inquiries", "Times that a service asked a shard for an overdue decision", "service"),
    _gauge(
        "database_votes", "Prepared transactions in a service's own database", "service", "database"
    ),
    _gauge(
        "database_vote_age_ms",
        "Age of the oldest prepared transaction in that database; after 10 s, the label "
        "`transaction` names it",
        "service",
        "database",
        "transaction",
    ),
    _counter("worker_steps", "Steps that a worker of a database service has run", "service"),
    _gauge("worker_transactions", "Database transactions that a worker has open", "service"),
    _gauge("holds", "Flows that keep changes reserved, as during a wait", "service"),
    _gauge("lock_holders", "Transactions that hold locks", "service"),
    _gauge("lock_waiters", "Steps waiting for a lock", "service"),
    _gauge("locked_keys", "Keys that are locked", "service"),
    _histogram("lock_wait_ms", "Time that a step waited for locks", "service"),
    _counter(
        "lock_reruns",
        "Reruns within a service, because uncommitted writes that a step had read were undone",
        "service",
    ),
    _counter("wounds", "Requests that a younger transaction release its locks", "service"),
)
_STORED = (
    _histogram("commit_ms", "Duration of a database commit, including fsync"),
    _gauge("database_bytes", "Size of a database with its write-ahead log"),
)
_EVERY = (
    _gauge("serving", "1 while an actor is serving, else 0"),
    _gauge("epoch", "The actor's current epoch; for a shard, the highest among its partitions"),
    _gauge("restarts", "Restarts of an actor since the deployment started"),
    _counter("connections_refused", "Connections closed because of invalid input", "reason"),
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
