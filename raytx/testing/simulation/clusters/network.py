"""The network between simulated processes, which loses, duplicates and delays messages."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from raytx.testing.simulation.clusters.scheduler import Scheduler
from raytx.testing.simulation.processes.process import NetworkMessage, SimulatedProcess
from raytx.testing.simulation.world import World

# The longest time that a caller may take to notice that its call has failed.
BROKEN_MS = 400


class Network:
    """Carries each message to a process.

    `route` returns the process that a caller reaches in a role, and `receive` hands a message to
    its process.
    """

    def __init__(
        self,
        world: World,
        scheduler: Scheduler,
        route: Callable[[str, SimulatedProcess], SimulatedProcess | None],
        receive: Callable[[SimulatedProcess, NetworkMessage], None],
    ) -> None:
        self._world = world
        self._scheduler = scheduler
        self._route = route
        self._receive = receive
        self._sent = 0
        # Whether a message can arrive before one that was sent earlier.
        self.may_overtake = world.options.delay_ms > 1 or world.options.late > 0

    def transmit(self, message: NetworkMessage) -> None:
        """Deliver a message, unless random faults lose, duplicate or delay it."""
        world = self._world
        if not world.faulty or message.receive is not None:
            self.deliver_after(1, message)
            return
        options = world.options
        rng = world.rng
        target = message.target_role
        if world.cuts and (message.source.role, target) in world.cuts:
            world.note("cut", f"{message.method} to {target}")
            if (target, message.source.role) not in world.cuts:
                world.observe("one_way_cut")
            self.break_call(message)
            return
        if options.lose and rng.hits("lose", options.lose):
            world.note("lost", f"{message.method} to {target}")
            world.observe("lost", message.method)
            self.break_call(message)
            return
        delay_ms = self._delay_ms()
        self.deliver_after(delay_ms, message)
        is_late = delay_ms == options.late_ms
        caller_gives_up = is_late and rng.between("gives up", 0, 1) == 1
        if caller_gives_up:
            self.break_call(message)
        if options.double and rng.hits("double", options.double):
            world.note("doubled", f"{message.method} to {target}")
            world.observe("doubled", message)
            self.deliver_after(self._delay_ms(), message)

    def deliver_after(self, delay_ms: int, message: NetworkMessage, *, late: bool = False) -> None:
        """Deliver a message without further faults. A `late` one has outlasted every timeout."""
        self._sent += 1
        self._scheduler.after(delay_ms, None, partial(self._arrive, message, self._sent, late=late))

    def break_call(self, message: NetworkMessage) -> None:
        """Fail a message's call. The caller cannot know whether the call ran or may still run."""
        world = self._world
        delay_ms = world.rng.between("broken", 1, BROKEN_MS) if world.faulty else BROKEN_MS
        message.call.caller.fail_after(delay_ms, message.call)

    def _delay_ms(self) -> int:
        options = self._world.options
        rng = self._world.rng
        if options.late and rng.hits("late", options.late):
            return options.late_ms
        return 1 if options.delay_ms <= 1 else rng.between("delay", 1, options.delay_ms)

    def _arrive(self, message: NetworkMessage, order: int, *, late: bool) -> None:
        target = message.target
        process = self._route(target, message.source) if isinstance(target, str) else target
        if process is None or not process.alive:
            self.break_call(message)
            return
        if isinstance(target, str):
            # The dictionary serves as an ordered set.
            process.received[message.call] = None
        if self.may_overtake:
            self._world.observe("arrived", message.source.name, process.name, order, late)
        if process.frozen:
            process.held.append(lambda: self._receive(process, message))
        else:
            self._scheduler.run_as(process, self._receive, process, message)
