"""Reads and switches the simulated faults of a deployment that was started for rehearsals."""

from typing import Final

from raytx.definitions.settings import FaultSettings
from raytx.deploy.connection.attachment import Deployment
from raytx.deploy.record import STATUS_S, poll
from raytx.errors import config_error, unreachable_error
from raytx.orchestrator.transaction_log.names import unknown_name
from raytx.rpc.transport import service_actor

# Enough time for a service that was just killed to be replaced.
SWITCH_S_MAX: Final = 30.0
HOW_TO_REHEARSE: Final = (
    "start it with `--set rehearsal=true` or Settings(rehearsal=True), but never on real orders"
)


def read_faults(deployment: Deployment, service: str) -> FaultSettings:
    """Return a service's present faults; raises like `Client.set_faults`."""
    return _call(deployment, service, b"")


def switch_faults(deployment: Deployment, service: str, faults: FaultSettings) -> None:
    """Implements `Client.set_faults`."""
    _call(deployment, service, faults.pack())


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
    deployment.follow_run()
    if not deployment.settings.is_rehearsal:
        raise config_error(
            f"the deployment on {deployment.place.data} was not started for rehearsals, so it "
            f"cannot simulate faults: {HOW_TO_REHEARSE}"
        )
    if service not in deployment.record.services:
        raise unknown_name("service", str(service), deployment.record.services)
