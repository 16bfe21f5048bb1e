"""Reads and switches the faults of a deployment that was started for rehearsals."""

import time
import uuid
from concurrent.futures import as_completed, wait
from typing import Final

import msgspec

from raytx.definitions.settings import FaultSettings
from raytx.deploy.connection.attachment import Deployment
from raytx.deploy.record import STATUS_S, actor_named, poll
from raytx.errors import config_error, invalid_input, unreachable_error
from raytx.lending.concurrency.daemon_pool import DaemonPool
from raytx.orchestrator.transaction_log.names import unknown_name
from raytx.rpc.transport import service_actor
from raytx.wire.timed_faults import FaultKind, FaultOrder, FaultReport, TimedFault

# Enough time for a service that was just killed to be replaced.
SWITCH_S_MAX: Final = 30.0
# How long a timed fault's order waits for the actors that are suspended or restarting.
STRAGGLERS_S: Final = 1.0
FAULT_S_MAX: Final = 7 * 24 * 3_600
HOW_TO_REHEARSE: Final = (
    "start it with `--set rehearsal=true` or Settings(rehearsal=True), but never on real orders"
)


def read_faults(deployment: Deployment, service: str) -> FaultSettings:
    """Return a service's present faults; raises like `Client.set_faults`."""
    return _call(deployment, service, b"")


def switch_faults(deployment: Deployment, service: str, faults: FaultSettings) -> None:
    """Implements `Client.set_faults`."""
    _call(deployment, service, faults.pack())


def start_partition(
    deployment: Deployment, actor: str, duration_ms: int, *, replies_only: bool
) -> None:
    """Implements `Client.partition`."""
    if type(duration_ms) is not int or not 0 < duration_ms <= FAULT_S_MAX * 1_000:
        raise invalid_input(
            f"duration_ms: must be an int from 1 to {FAULT_S_MAX * 1_000:,}; got {duration_ms!r}",
            "duration_ms",
        )
    kind = FaultKind.LOST_REPLIES if replies_only else FaultKind.PARTITION
    fault = TimedFault(uuid.uuid4().hex, actor_named(deployment.record, actor), kind)
    start_fault(deployment, fault, duration_ms / 1_000)


def heal_partitions(deployment: Deployment, actor: str) -> None:
    """Implements `Client.heal`."""
    _check_rehearsal(deployment)
    name = actor_named(deployment.record, actor)
    faults = {report.fault.id: report.fault for report in _reports(deployment, "")}
    for fault in faults.values():
        if fault.actor == name and fault.kind.loses_messages:
            end_fault(deployment, fault)


def start_fault(deployment: Deployment, fault: TimedFault, duration_s: float) -> None:
    """Begin a fault, which the actors end by themselves. A kill ignores `duration_s`.

    Raises:
        DefiniteError: E_CONFIG if the deployment cannot have this fault; E_INVALID_INPUT.
        IndefiniteError: E_UNREACHABLE if the fault may not have begun.
    """
    check_fault(deployment, fault)
    if fault.kind is FaultKind.KILL:
        duration_s = STATUS_S
    if not 0 < duration_s <= FAULT_S_MAX:
        raise invalid_input(
            f"a fault must last more than 0 s, and at most 7 days; got {duration_s} s"
        )
    now_ms = time.time_ns() // 1_000_000
    _announce(deployment, FaultOrder(fault, now_ms, now_ms + round(duration_s * 1_000)))


def end_fault(deployment: Deployment, fault: TimedFault) -> None:
    """End a fault early, or do nothing if it has ended. Raises E_UNREACHABLE."""
    _announce(deployment, FaultOrder(fault, 0, 0))


def check_fault(deployment: Deployment, fault: TimedFault) -> None:
    """Raise E_CONFIG or E_INVALID_INPUT if the deployment cannot have this fault."""
    _check_rehearsal(deployment)
    actor_named(deployment.record, fault.actor)
    if fault.kind.needs_process and deployment.record.is_without_ray:
        raise config_error(
            f"{fault.kind} needs an actor with a process of its own, but the deployment on "
            f"{deployment.place.data} runs in one process: run it on Ray, or use a partition"
        )
    if fault.kind is FaultKind.SIMULATED:
        _check(deployment, fault.actor.removeprefix("service-"))
        FaultSettings.model_validate(fault.values)


def count_strikes(deployment: Deployment, fault: TimedFault) -> int:
    """Return a lower bound on the messages or attempts that a fault has hit, which is 0 for none.

    Each actor counts for itself, and after a restart it remembers only the first strike.
    """
    return max((report.strikes for report in _reports(deployment, fault.id)), default=0)


def _reports(deployment: Deployment, fault_id: str) -> list[FaultReport]:
    calls = [(actor, "report_faults", fault_id.encode()) for actor in deployment.actor_names]
    answers = poll(lambda: deployment.ask(calls, STRAGGLERS_S), any, STATUS_S)
    if not any(answers):
        raise unreachable_error("no actor has said which faults are on: see `raytx status`")
    decoded = (msgspec.msgpack.decode(one, type=list[FaultReport]) for one in answers if one)
    return [report for reports in decoded for report in reports]


def _announce(deployment: Deployment, order: FaultOrder) -> None:
    """Tell all actors. Those that are slow to answer are still told after this has returned."""
    fault = order.fault
    payload = msgspec.msgpack.encode(order)

    def tell(actor: str) -> bool:
        call = (actor, "take_fault", payload)
        return bool(poll(lambda: deployment.ask([call], STATUS_S)[0], bool, STATUS_S))

    pool = DaemonPool("raytx-faults")
    told = {actor: pool.submit(tell, actor) for actor in deployment.actor_names}
    wait(told.values(), STRAGGLERS_S)
    if fault.kind.needs_process and order.until_ms:
        # The actor may be hit before its answer has left.
        if not (told[fault.actor].done() or count_strikes(deployment, fault)):
            wait([told[fault.actor]])
        if not count_strikes(deployment, fault):
            raise unreachable_error(
                f"{fault.actor} does not answer, so the {fault.kind} has not struck: the actor "
                "may be frozen or restarting"
            )
    elif not any(answer.result() for answer in as_completed(told.values())):
        raise unreachable_error("no actor has taken the fault: see `raytx status`")


def _call(deployment: Deployment, service: str, payload: bytes) -> FaultSettings:
    def ask() -> bytes | None:
        _check(deployment, service)
        (answer,) = deployment.ask([(service_actor(service), "faults", payload)], STATUS_S)
        return answer

    if answer := poll(ask, bool, SWITCH_S_MAX):
        return FaultSettings.unpack(answer)
    raise unreachable_error(
        f"{service} has not said which faults it has after {SWITCH_S_MAX:.0f} s: see `raytx status`"
    )


def _check(deployment: Deployment, service: str) -> None:
    _check_rehearsal(deployment)
    if service not in deployment.record.services:
        raise unknown_name("service", str(service), deployment.record.services)


def _check_rehearsal(deployment: Deployment) -> None:
    deployment.follow_run()
    if not deployment.settings.is_rehearsal:
        raise config_error(
            f"the deployment on {deployment.place.data} was not started for rehearsals, so it "
            f"cannot simulate faults: {HOW_TO_REHEARSE}"
        )
