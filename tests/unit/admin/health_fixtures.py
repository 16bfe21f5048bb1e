"""Statuses of actors, for the tests of the health rules."""

from typing import Any

from raytx.admin.health.observation import Observed
from raytx.orchestrator.transaction_log.queries import Backlog
from raytx.wire.statuses import ActorStatus, read_status

NOW_MS = 1_000_000
LOCK_WAIT = {"transaction": "a", "step": "pay", "key": "ann", "holder": "b", "since_ms": 988_000}

DATABASE = {"name": "shop", "problem": "", "votes": [{"transaction": "a", "age_ms": 10_000}]}
FAILING = {"transaction": "a", "step": "mail", "service": "post", "attempts": 14, "code": "BOUNCED"}


def actor(name: str = "service-payment", state: str = "serving", **more: Any) -> ActorStatus:
    return read_status({"name": name, "role": name, "state": state, "restarts": 0, **more})


def shard(more: dict[str, Any] | None = None, **reports: str) -> ActorStatus:
    breakers = {
        service: {
            "state": state,
            "since_ms": NOW_MS - 12_000,
            "cause": "silent",
            "last_error": "no answer",
            "retry_after_ms": 1_000,
        }
        for service, state in reports.items()
    }
    return actor("shard-0", breakers=breakers, detail={"open": 3}, **more or {})


WELL = Observed(
    actors=[actor("log"), shard(payment="closed", inventory="closed"), actor()],
    now_ms=NOW_MS,
    free_bytes=100 << 30,
    backlog=Backlog(open=12),
)
