"""Replaces the actors that Ray does not restart, such as those that `ray.kill` has ended.

Ray restarts an actor whose process dies. After a plain `ray.kill`, it only frees the actor's name.
The replacement gets that name, and peers look the name up again whenever a call fails.
A frozen actor is killed, and then replaced in the same way.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

import ray
from ray.exceptions import GetTimeoutError, RayError

from raytx.deploy.processes.ray_head import first_line, has_actor, kill_actors
from raytx.deploy.record import KILL_S_MAX, actor_names
from raytx.deploy.supervisor.frozen_actors import FrozenActors
from raytx.deploy.supervisor.launcher import Launcher, ask_for_pulse
from raytx.errors import IndefiniteError
from raytx.patience import slowdown
from raytx.rpc.ray_calls import namespace_of
from raytx.rpc.transport import LOG_ACTOR
from raytx.telemetry.event_log import log_event
from raytx.telemetry.watchdog import CHECKS

# The interval between looks at the actors. Polling is needed because Ray provides no event.
LOOK_S: Final = 0.5


class ActorRepair:
    """Keeps the actors of the current run in existence, and those of a reload that stand by.

    The repair has its own thread, because Ray's calls block while the head is lost. `may_act`
    returns whether this supervisor is still in charge of the actors.
    """

    def __init__(self, launcher: Launcher, may_act: Callable[[], bool] = lambda: True) -> None:
        self._current = launcher
        self._standby: Launcher | None = None
        self._may_act = may_act
        # The target node of each actor that is being moved.
        self._targets: dict[str, str] = {}
        # Held while an actor is replaced, so that none appears after its run has been given up.
        self._replacing = threading.Lock()
        self._is_closed = threading.Event()
        self._stuck_after_ms = launcher.settings.stuck_after_ms
        self._pulse_every_s = max(self._stuck_after_ms / 1_000 / CHECKS, LOOK_S)
        self._frozen = FrozenActors[tuple[str, str]](
            self._stuck_after_ms / 1_000, self._pulse_every_s
        )
        # Each actor's latest request for a pulse, by namespace and name.
        self._pulses: dict[tuple[str, str], Any] = {}
        self._pulsed_s = time.monotonic()

    def start(self, *, is_serving: bool = False) -> None:
        """`is_serving` says that all actors have started already."""
        if is_serving:
            self._take_pulses()
            self._frozen.note_started(self._pulses)
        self._pulsed_s = time.monotonic()
        threading.Thread(target=self._run, name="raytx-repair", daemon=True).start()

    def watch_standbys(self, launcher: Launcher | None) -> None:
        """Also replace the new actors of a reload. None ends that."""
        with self._replacing:
            self._standby = launcher

    @contextmanager
    def switching_to(self, launcher: Launcher) -> Iterator[None]:
        """Give up the current run for another one, unless the block raises."""
        with self._replacing:
            yield
            self._current = launcher
            self._standby = None

    def move(self, name: str, node: str) -> None:
        """Kill an actor, so that its replacement starts on another node."""
        self._targets[name] = node
        kill_actors(self._current.record.namespace, [name])

    def close(self, wait_s: float = KILL_S_MAX) -> None:
        """Replace no more actors, and wait for a replacement that is under way."""
        self._is_closed.set()
        if self._replacing.acquire(timeout=wait_s):
            self._replacing.release()

    def _run(self) -> None:
        logged = ""
        while not self._is_closed.wait(LOOK_S):
            try:
                self._look()
                logged = ""
            except Exception as error:  # noqa: BLE001 - whatever Ray raises, the next look tries again
                if first_line(error) != logged:
                    logged = first_line(error)
                    log_event("repair_failed", level="ERROR", message=logged)

    def _look(self) -> None:
        for launcher, name in self._watched():
            if not has_actor(launcher.record.namespace, name):
                self._replace(launcher, name)
        if (passed_s := time.monotonic() - self._pulsed_s) >= self._pulse_every_s:
            self._pulsed_s += passed_s
            for namespace, name in self._frozen.look(self._take_pulses(), passed_s, slowdown()):
                self._kill_frozen(namespace, name)

    def _take_pulses(self) -> dict[tuple[str, str], str | None]:
        """Collect the answers since the last time, and ask again all actors but the silent ones."""
        asked = self._pulses
        self._pulses = {}
        found: dict[tuple[str, str], str | None] = {}
        for launcher, name in self._watched():
            key = namespace_of(name, launcher.record.namespace), name
            try:
                if key in asked:
                    found[key] = ray.get(asked[key], timeout=0)
            except GetTimeoutError:
                found[key] = None
                self._pulses[key] = asked[key]
                continue
            except RayError:
                # The actor has died, and its successor starts with a clean record.
                pass
            with suppress(IndefiniteError):
                self._pulses[key] = ask_for_pulse(*key)
        return found

    def _kill_frozen(self, namespace: str, name: str) -> None:
        if self._may_act() and not self._is_closed.is_set():
            message = f"its process has not answered for {self._stuck_after_ms} ms, and is replaced"
            log_event("actor_frozen", level="CRITICAL", service=name, message=message)
            del self._pulses[namespace, name]
            kill_actors(namespace, [name])

    def _watched(self) -> list[tuple[Launcher, str]]:
        current = self._current
        watched = [(current, name) for name in actor_names(current.record)]
        if (standby := self._standby) is not None:
            names = actor_names(standby.record)
            watched += [(standby, name) for name in names if name != LOG_ACTOR]
        return watched

    def _replace(self, launcher: Launcher, name: str) -> None:
        # The name of an actor that was just killed may still be taken.
        with self._replacing, suppress(ValueError):
            is_wanted = (launcher, name) in self._watched() and not self._is_closed.is_set()
            # Without a connection, Ray would start a new cluster for the actor.
            if is_wanted and ray.is_initialized() and self._may_act():
                launcher.create(name, self._targets.get(name, ""))
                log_event("actor_replaced", level="WARNING", service=name)
