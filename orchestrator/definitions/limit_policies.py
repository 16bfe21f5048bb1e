"""The settings that limit a shard's calls to a slow or failing service."""

from dataclasses import dataclass

from raytx.orchestrator.retry import BUDGET_PER_S, BUDGET_PERCENT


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
