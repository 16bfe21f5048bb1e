"""Explains a failed run with the errors of the app's own code, which are the usual cause."""

from __future__ import annotations

from typing import NamedTuple

from raytx.errors import ErrorCode
from raytx.orchestrator.core.policy.pivots import MAY_ABORT
from raytx.testing.contract.flows import await_advice
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.testing.simulation.processes.shard import SimulatedShard
from raytx.testing.simulation.world import ViolationError, World
from raytx.wire.records import Decided, Parked
from raytx.wire.step_names import OWN_SERVICE

# These errors abort a flow that has not waited yet. After a wait, they park the flow instead.
_AFTER_A_WAIT = (ErrorCode.FLOW_FAILED, ErrorCode.REPLAY)


class Breach(NamedTuple):
    """A broken guarantee, and a description of what happened."""

    guarantee: str
    text: str

    def __repr__(self) -> str:
        """Show a plain pair, because the digests of runs include this text."""
        return repr(tuple(self))


def app_errors(cluster: World) -> list[str]:
    """Return the errors from the app's code, and why steps and flows are parked or waiting."""
    log = cluster.served_log()
    held = log.held().values() if log else ()
    parked = [_placed(cluster, one) for stored in held for one in stored.parked if one.code]
    waits = [
        f"{_step_of(wait)} keeps waiting: {wait.message}"
        for stored in held
        for wait in stored.waits
        if wait.step
    ]
    shard = cluster.roles.get("shard-0")
    ticks = shard.schedule_errors() if isinstance(shard, SimulatedShard) else []
    return list(dict.fromkeys([*cluster.mistakes, *parked, *ticks, *waits]))


def explained(cluster: World, failure: str) -> str:
    """Prefix the text of a failure with the app's own errors, which are the usual cause."""
    return "\n".join([*app_errors(cluster), failure])


def verdict(cluster: World, error: ViolationError) -> Breach:
    """Return the broken guarantee and a description that includes the app's errors.

    The app's errors come first if a transaction did not end, since they are the likely cause.
    """
    if error.guarantee == Guarantee.LIVE:
        return Breach(error.guarantee, explained(cluster, error.text))
    return Breach(error.guarantee, "\n".join([error.text, *app_errors(cluster)]))


def events_before(cluster: World, guarantee: str = "") -> list[tuple[int, str, str]]:
    """Return the events that have led to a failure."""
    # Cut the trace at the last error, because a transaction that never ends adds only retries
    # and polls after that point.
    end = max(cluster.mistakes.values(), default=None) if guarantee == Guarantee.LIVE else None
    return cluster.trace[:end]


def describe_error(record: Decided | Parked) -> str:
    text = f"{record.code}: {record.message}"
    if record.code == ErrorCode.FLOW_FAILED:
        text += await_advice(record.message)
    if isinstance(record, Parked) and record.step:
        return f"{_step_of(record)} is parked: {text}"
    is_parked = isinstance(record, Parked)
    if is_parked and record.code in _AFTER_A_WAIT and MAY_ABORT not in record.message:
        text += "\nthe transaction has waited or has no caller, so it is parked instead of aborted"
    return text


def _placed(cluster: World, parked: Parked) -> str:
    """Name the line of a refused start or signal, since it has no handler that could be blamed."""
    site = cluster.call_sites.get((parked.transaction, parked.step))
    text = describe_error(parked)
    return f"{site}: {text}" if site and parked.service == OWN_SERVICE else text


def _step_of(record: Parked) -> str:
    return f"step {record.step!r} at {record.service!r}"
