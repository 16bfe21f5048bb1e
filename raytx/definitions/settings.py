"""The settings of a deployment, which every actor receives as msgpack."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from functools import lru_cache
from operator import not_
from typing import Annotated, Any

import msgspec
from pydantic import BaseModel, ConfigDict, Field, ValidationError

from raytx.definitions.definition import decode_plain, describe
from raytx.errors import config_error
from raytx.retry import BUDGET_PER_S, BUDGET_PERCENT

# How long an outcome waits for its commits or rollbacks by default.
APPLY_WAIT_MS = 1_000
PROTOCOL_VERSION = 1
Probability = Annotated[float, Field(ge=0, le=1)]


class LogLevel(StrEnum):
    """The levels of the event log, those of loguru."""

    DEBUG = "DEBUG"
    INFO = "INFO"
    WARNING = "WARNING"
    ERROR = "ERROR"
    # Disables logging, so no lines or files are written.
    OFF = "OFF"


class Transport(StrEnum):
    """How the processes of a deployment call each other."""

    # Direct connections between the processes.
    DIRECT = "direct"
    # Calls through Ray's actor API.
    RAY = "ray"


class _Strict(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)


class FaultSettings(_Strict):
    """Simulated failures of one service. All are off by default, and randomness is seeded."""

    decline: Probability = Field(
        default=0.0, description="a prepare is refused with `SIMULATED_DECLINE`"
    )
    transient: Probability = Field(
        default=0.0, description="the service replies with a transient error and does nothing"
    )
    latency_ms: int = Field(
        default=0, ge=0, le=600_000, description="every prepare or perform waits this long first"
    )
    tail_ms: int = Field(
        default=0, ge=0, le=600_000, description="extra delay for some prepares and performs"
    )
    tail_probability: Probability = Field(
        default=0.0, description="fraction of prepares and performs that get the extra delay"
    )
    hang: Probability = Field(
        default=0.0, description="the attempt does nothing and is never answered"
    )
    lose_reply: Probability = Field(
        default=0.0, description="the operation is done and durable, but its reply is lost"
    )
    crash_before: Probability = Field(
        default=0.0, description="the process dies before the operation"
    )
    crash_after: Probability = Field(
        default=0.0,
        description="the process dies after the operation is durable and before it is answered",
    )
    seed: int = Field(
        default=1, description="seed of this service's random choices; `raytx load --seed` sets it"
    )

    @property
    def active(self) -> dict[str, float]:
        """The faults that are on, with their values."""
        return self.model_dump(exclude_defaults=True, exclude={"seed"})

    def pack(self) -> bytes:
        """Encode the faults, for a service."""
        return self.model_dump_json().encode()

    @classmethod
    def unpack(cls, payload: bytes) -> FaultSettings:
        """Decode the result of `pack`."""
        return cls.model_validate_json(payload)


class Settings(_Strict):
    """The settings of a deployment; times in milliseconds.

    This is a pydantic model, so an invalid value raises `ValidationError` instead of a
    `RaytxError`.
    """

    shards: int = Field(
        default=1, ge=1, le=64, description="number of shards; can change at every start"
    )
    open_transactions_max: int = Field(
        default=4_096,
        ge=1,
        le=1_000_000,
        description="open transactions per shard; beyond that, submits wait or get `E_OVERLOADED`",
    )
    in_doubt_after_ms: int = Field(
        default=5_000,
        ge=100,
        description="how long a service waits before it asks for a prepared step's decision",
    )
    apply_wait_ms: int = Field(
        default=APPLY_WAIT_MS,
        ge=0,
        le=600_000,
        description=(
            "how long raytx waits for the services to apply an outcome before it tells the caller; "
            "0 does not wait"
        ),
    )
    retention_ms: int = Field(
        default=7 * 24 * 3_600_000,
        ge=1_000,
        description="how long transactions and ledger rows are kept (7 days)",
    )
    quarantine_after: int = Field(
        default=5,
        ge=1,
        description="shard crashes after which a stalled transaction is suspected of causing them",
    )
    repeats_per_s: int = Field(
        default=100,
        ge=1,
        le=100_000,
        description="retries per second that a shard can always send to one service",
    )
    repeats_percent: int = Field(
        default=10,
        ge=0,
        le=100,
        description="additional retries, as a percentage of first attempts",
    )
    breaker_failures: int = Field(
        default=10,
        ge=0,
        le=100_000,
        description=(
            "failed transactions needed to open a service's circuit breaker; 0 disables it"
        ),
    )
    breaker_silent_ms: int = Field(
        default=4_000,
        ge=0,
        le=600_000,
        description="how long a service must stay silent after the first timeout before its "
        "breaker opens",
    )
    breaker_probe_ms: int = Field(
        default=1_000,
        ge=10,
        le=60_000,
        description="interval at which an open breaker sends 3 probes",
    )
    outside_calls_max: int = Field(
        default=256,
        ge=1,
        le=100_000,
        description=(
            "concurrent external calls per service; async handlers reserve a quarter for commits "
            "and rollbacks"
        ),
    )
    stuck_after_ms: int = Field(
        default=60_000,
        ge=1_000,
        description=(
            "an actor restarts after this long without progress; keep it far above the slowest "
            "disk commit"
        ),
    )
    transport: Transport = Field(
        default=Transport.DIRECT,
        description="`direct` connections between processes, or `ray` actor calls",
    )
    log_level: LogLevel = Field(
        default=LogLevel.INFO, description="DEBUG, INFO, WARNING, ERROR or OFF"
    )
    metrics_ms: int = Field(
        default=5_000,
        ge=0,
        le=3_600_000,
        description="interval at which actors publish metrics; 0 disables publishing",
    )
    store_resource: str | None = Field(
        default=None,
        description=(
            "with `--address`, the Ray resource of the nodes for the log and services; if the "
            "directory is on a network file system, give only one node this resource"
        ),
    )
    shard_resource: str | None = Field(
        default=None, description="with `--address`, the Ray resource of the shards' nodes"
    )
    tracing: str | None = Field(
        default=None,
        description=(
            "`module:callable` that gives every actor its OpenTelemetry provider; see "
            "[tracing](../how-to/tracing.md)"
        ),
    )
    synchronous_failover: bool = Field(
        default=False,
        description=(
            "declares that PostgreSQL only ever promotes a "
            "[synchronous standby](../how-to/failover.md#survive-the-loss-of-a-zone)"
        ),
    )
    paused: bool = Field(
        default=False, description="start for inspection only: nothing begins or continues"
    )
    fail_fast: bool = Field(
        default=False,
        description="for development: [a bug fails at once](../how-to/develop.md#find-bugs); "
        "the next start does not inherit this",
    )
    faults: dict[str, FaultSettings] = Field(
        default={}, description="simulated failures, by service name"
    )
    rehearsal: bool = Field(
        default=False,
        # During a rolling upgrade, release 0.12.0 would refuse a setting that it does not know.
        exclude_if=not_,
        description="lets programs [switch faults](#simulated-failures) while the deployment runs; "
        "the next start does not inherit this",
    )

    @property
    def is_rehearsal(self) -> bool:
        """Whether faults may be switched, which a start with `faults` allows too."""
        return self.rehearsal or bool(self.faults)

    def service_limits(self) -> ServiceLimitsPolicy:
        """Return the limits on a shard's calls to a slow or failing service."""
        breaker = BreakerPolicy(
            self.breaker_failures, self.breaker_silent_ms, self.breaker_probe_ms
        )
        return ServiceLimitsPolicy(self.repeats_per_s, self.repeats_percent, breaker)

    def pack(self) -> bytes:
        """Encode the settings, for an actor's constructor."""
        return msgspec.msgpack.encode(self.model_dump(mode="json"))


@lru_cache(maxsize=16)
def unpack_settings(payload: bytes) -> Settings:
    """Decode the result of `Settings.pack`."""
    return Settings.model_validate(decode_plain(payload))


def make_settings(**values: Any) -> Settings:
    """Make settings from keyword arguments.

    Raises:
        DefiniteError: E_CONFIG; the message names the setting.
    """
    try:
        return Settings.model_validate(values)
    except ValidationError as error:
        raise config_error(describe(error)) from None


@dataclass(frozen=True, slots=True)
class BreakerPolicy:
    """When a breaker opens, and how often it probes.

    Args:
        failures: how many different transactions must fail before the breaker opens; 0 disables the
            breaker.
        silent_ms: how long the service must stay silent after the first timeout before the breaker
            opens. The sum of this value and an attempt's timeout (1 s or more) must exceed the
            latency of a slow reply.
        probe_ms: an open breaker allows a few probes per interval of this length.
    """

    failures: int = 10
    silent_ms: int = 4_000
    probe_ms: int = 1_000


BREAKER = BreakerPolicy()


@dataclass(frozen=True, slots=True)
class ServiceLimitsPolicy:
    """The retry budget and circuit breaker of each service; `Settings` describes the fields."""

    repeats_per_s: int = BUDGET_PER_S
    repeats_percent: int = BUDGET_PERCENT
    breaker: BreakerPolicy = BREAKER


SERVICE_LIMITS = ServiceLimitsPolicy()
