"""Tells a program that has joined a running deployment which of its start options do not apply."""

import logging

from raytx.definitions.settings import FaultSettings, Settings
from raytx.deploy.connection.attachment import Deployment
from raytx.deploy.connection.rehearsal import read_faults
from raytx.errors import config_error
from raytx.telemetry.event_log import tell_program


def check_joined(deployment: Deployment, settings: Settings | None, address: str | None) -> None:
    """Warn of options that differ from the deployment's.

    Faults raise E_CONFIG instead, because a rehearsal without them would pass for no reason.
    """
    ignored = []
    if settings is not None:
        _check_faults(deployment, settings)
        running = deployment.settings
        ignored = [
            f"{name}={getattr(settings, name)} (it has {getattr(running, name)})"
            for name in sorted(settings.model_fields_set - {"faults", "rehearsal"})
            if getattr(settings, name) != getattr(running, name)
        ]
    if address and (deployment.record.own_head or deployment.record.is_without_ray):
        ignored.append(f"address={address} (it has joined no cluster)")
    if ignored:
        tell_program(
            logging.WARNING,
            "the deployment on %s is already running, so connect() ignores %s. Stop the "
            "deployment to change them",
            deployment.place.data,
            ", ".join(ignored),
        )


def _check_faults(deployment: Deployment, settings: Settings) -> None:
    running = f"the deployment on {deployment.place.data} is already running"
    if settings.is_rehearsal and not deployment.settings.is_rehearsal:
        raise config_error(
            f"settings: {running}, and was not started for rehearsals, so it cannot simulate "
            "faults: stop it first, or use other data",
            "settings",
        )
    for service, wanted in settings.faults.items():
        if _differ(read_faults(deployment, service), wanted):
            raise config_error(
                f"settings: {running} with other faults for {service}: omit `faults`, and switch "
                "them with client.set_faults()",
                "settings",
            )


def _differ(present: FaultSettings, wanted: FaultSettings) -> bool:
    """The seed matters only if a fault is on."""
    return present != wanted and bool(present.active or wanted.active)
