"""The releases that a simulated operator deploys, some of which have a migration that fails."""

from __future__ import annotations

from asyncio import events
from collections.abc import Mapping
from copy import copy
from dataclasses import replace
from functools import lru_cache
from typing import Any
from zlib import crc32

from raytx.actors.runtime.migrations.state_migrations import StateMigration
from raytx.application.app import App
from raytx.testing.simulation.processes.event_loop import SimulatedLoop

# The values of `Options.bad_migration`.
ON_SOME_ENTRIES = "entries"
IN_THE_SERVICE = "service"
# `ON_SOME_ENTRIES` fails on one entry in this many, so that a trial may pass and the next one fail.
_ENTRIES_PER_FAILURE = 4


class PlannedMigrationError(Exception):
    """The simulator has made a migration fail."""


@lru_cache(maxsize=64)
def with_flaw(first: App, later: App, flawed_service: str = "", flaw: str = "") -> App:
    """Return a later release of an app, in which the new migrations of one service have a flaw."""
    services = []
    for service in later.services:
        known = len(migrations_of(first, service.name))
        listed = migrations_of(later, service.name)
        own = flaw if service.name == flawed_service else ""
        changed: Any = copy(service)
        changed.state_migrations = listed[:known] + [
            _edited(migration, own, f"migration_{number}")
            for number, migration in enumerate(listed[known:])
        ]
        services.append(changed)
    return replace(later, services=services)


def migrations_of(app: App, service: str) -> list[StateMigration]:
    return list(getattr(app.by_service[service], "state_migrations", ()))


def _edited(migration: StateMigration, flaw: str, name: str) -> StateMigration:
    """Add a flaw. A release that fixes it has a migration of the same name."""

    def edited(key: str, value: Any) -> Mapping[str, Any]:
        if _fails(flaw, f"{key} {value}"):
            raise PlannedMigrationError(flaw)
        return migration(key, value)

    edited.__name__ = name
    return edited


def _runs_inside_service() -> bool:
    """Tell a service's migration from the deploy's trial, which has no simulated loop."""
    return isinstance(events._get_running_loop(), SimulatedLoop)


def _fails(flaw: str, entry: str) -> bool:
    if flaw == IN_THE_SERVICE:
        return _runs_inside_service()
    return flaw == ON_SOME_ENTRIES and crc32(entry.encode()) % _ENTRIES_PER_FAILURE == 0
