"""What Ray does not do for actors on a cluster: replace a dead one, move one that is cut off."""

from __future__ import annotations

import itertools
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from raytx.orchestrator.deploy.attachment import actor_names
from raytx.orchestrator.deploy.deployment import (
    find_actor,
    kill_actors,
    node_of,
    node_problems,
    statuses_of,
)
from raytx.orchestrator.deploy.node_checks import nodes_with
from raytx.orchestrator.errors import IndefiniteError
from raytx.orchestrator.telemetry.event_log import log_event

if TYPE_CHECKING:
    from collections.abc import Callable

    from raytx.orchestrator.deploy.deployment import Launcher

# An actor waits so long for the database before the nodes are asked whether they reach it
CUT_OFF_S = 5.0
STATUS_S = 2.0
CHECK_S_MAX = 20.0


class ActorRepair:
    """Looks after the actors of one run.

    Args:
        launcher: creates them.
        may_act: returns whether this supervisor reaches the database, and still has the lease.
    """

    def __init__(self, launcher: Launcher, may_act: Callable[[], bool]) -> None:
        self._launcher, self._record, self._may_act = launcher, launcher.record, may_act
        self._waiting_since_s: dict[str, float] = {}
        # The node that was chosen for an actor that moves
        self._targets: dict[str, str] = {}

    def repair(self) -> None:
        """Look at every actor once."""
        statuses = statuses_of(self._record, STATUS_S) if self._may_act() else []
        now_s = time.monotonic()
        self._waiting_since_s = {
            one["name"]: self._waiting_since_s.get(one["name"], now_s)
            for one in statuses
            if _waits_for_database(one)
        }
        if any(now_s - since_s >= CUT_OFF_S for since_s in self._waiting_since_s.values()):
            self._move(list(self._waiting_since_s))
            self._waiting_since_s.clear()
        for name in actor_names(self._record):
            if not has_actor(self._record.namespace, name) and self._may_act():
                # The name of an actor that was just killed may still be taken
                with suppress(ValueError):
                    self._launcher.create(name, self._targets.get(name, ""))
                    log_event("actor_replaced", level="WARNING", service=name)

    def _move(self, names: list[str]) -> None:
        """End those whose node cannot log in while another can; a slow server moves nobody."""
        nodes = nodes_with(self._launcher.settings.store_resource)
        problems = node_problems(self._launcher.place.data, "", nodes, nodes, CHECK_S_MAX)
        healthy = [node for node, problem in problems.items() if not problem]
        for name, target in zip(names, itertools.cycle(healthy)):
            problem = problems.get(node_of(self._record.namespace, name))
            if problem and self._may_act():
                log_event(
                    "actor_moved", level="WARNING", service=name, message=f"its node {problem}"
                )
                self._targets[name] = target
                kill_actors(self._record.namespace, [name])


def has_actor(namespace: str, name: str) -> bool:
    """Return whether Ray runs an actor, or is going to start it again."""
    try:
        find_actor(namespace, name)
    except IndefiniteError:
        return False
    return True


def _waits_for_database(status: dict[str, Any]) -> bool:
    is_opening = status["state"] == "recovering" and "waiting_for" in status
    return bool(status["detail"] if is_opening else status.get("waiting_for"))
