"""Runs a cluster's events one at a time, in the order of simulated time."""

from __future__ import annotations

import heapq
import traceback
from collections.abc import Callable
from typing import Any, NoReturn

from raytx.actors.runtime.under_test.blocked_connections import blocked_in_thread
from raytx.app_code.time_limit import TookTooLongError
from raytx.errors import InvariantViolation
from raytx.orchestrator.transaction_log.store import StaleMemoryError
from raytx.storage.tables import SupersededError
from raytx.testing.disk.device import Crashed
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.testing.simulation.processes.event_loop import EndlessLoopError
from raytx.testing.simulation.processes.process import SimulatedProcess
from raytx.testing.simulation.world import ViolationError, World

# A millisecond has this many events only if they schedule each other without end.
EVENTS_PER_MS_MAX = 200_000


class Scheduler:
    """The queue of all events, which advances the world's clock.

    `crash` gets each process that an exception ends, and the reason.
    """

    def __init__(self, world: World, crash: Callable[[SimulatedProcess, str], None]) -> None:
        self._world = world
        self._crash = crash
        # The process whose code is running.
        self.running: SimulatedProcess | None = None
        # Each event has a time, a sequence number, a process and an action.
        self._events: list[tuple[int, int, SimulatedProcess | None, Callable[[], None]]] = []
        self._order = 0

    def after(
        self, delay_ms: int, process: SimulatedProcess | None, action: Callable[[], None]
    ) -> None:
        self._order += 1
        heapq.heappush(self._events, (self._world.now_ms + delay_ms, self._order, process, action))

    def run_until(self, end_ms: int) -> None:
        with blocked_in_thread():
            self._run_events(end_ms)

    def run_as(
        self, process: SimulatedProcess | None, action: Callable[..., None], *arguments: Any
    ) -> None:
        """Run an action as one process, and crash the process if the action raises `Crashed`."""
        before = self.running
        self.running = process
        try:
            action(*arguments)
        except Crashed:
            if process is not None:
                self._crash(process, "crashed")
        except SupersededError:
            assert process is not None
            self._crash(process, "superseded")
        except StaleMemoryError:
            assert process is not None
            self._crash(process, "could not read its store")
        except OSError as error:
            assert process is not None
            self._crash(process, f"died of {error.strerror or error}")
        except ViolationError:
            raise
        except EndlessLoopError as error:
            self._fail_endless_loop(process, error)
        except InvariantViolation as error:
            self._world.violation(Guarantee.LEGAL, f"{process}: {error}")
        # The product must not raise here, so every exception is a bug.
        except (Exception, TookTooLongError) as error:  # noqa: BLE001
            where = "".join(traceback.format_exception(error)[-3:])
            self._world.violation(
                Guarantee.NO_BUG, f"{process} raised {type(error).__name__}: {error}\n{where}"
            )
        finally:
            self.running = before

    def _run_events(self, end_ms: int) -> None:
        world = self._world
        events = self._events
        count = 0
        while events and events[0][0] <= end_ms:
            at_ms, _, process, action = heapq.heappop(events)
            count = count + 1 if at_ms == world.now_ms else 0
            if count > EVENTS_PER_MS_MAX:
                self._fail_endless_loop(process, action)
            world.now_ms = at_ms
            if process is None:
                action()
            elif process.frozen:
                process.held.append(action)
            elif process.alive:
                self.run_as(process, action)
        # A reload runs events from within its own event, and may have gone beyond the end.
        world.now_ms = max(world.now_ms, end_ms)

    def _fail_endless_loop(self, process: SimulatedProcess | None, last: object) -> NoReturn:
        who = process or "the cluster"
        self._world.violation(
            Guarantee.LIVE, f"{who} is in a loop in which no time passes, at {last}"
        )
