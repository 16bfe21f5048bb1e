"""A whole deployment under one simulated clock: processes, network, disks, and their faults.

Nothing runs concurrently and nothing waits: events happen one after the other in the order of the
simulated time, so that the same seed and options always give the same run.
"""

from __future__ import annotations

import heapq
import traceback
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any

from raytx.orchestrator.core.records import Decided
from raytx.orchestrator.core.saga import Saga
from raytx.orchestrator.core.settings import FaultSettings
from raytx.orchestrator.errors import InvariantViolation
from raytx.orchestrator.storage.tables import SupersededError
from raytx.orchestrator.testing.simulation.client import Answer, SimulatedClient
from raytx.orchestrator.testing.simulation.failure_coverage import FailureCoverage
from raytx.orchestrator.testing.simulation.fault_options import Options
from raytx.orchestrator.testing.simulation.log import SimulatedLog
from raytx.orchestrator.testing.simulation.operator import Operator
from raytx.orchestrator.testing.simulation.outside import Outside
from raytx.orchestrator.testing.simulation.process import Crashed, Message, SimulatedProcess
from raytx.orchestrator.testing.simulation.seeded_random import SeededRandom
from raytx.orchestrator.testing.simulation.service import SimulatedService
from raytx.orchestrator.testing.simulation.shard import SimulatedShard
from raytx.orchestrator.testing.simulation.storage import Stores
from raytx.orchestrator.testing.simulation.workload import InitialState
from raytx.orchestrator.transaction_log.store import StaleMemoryError

WALL_MS = 1_700_000_000_000
# How long it may take to notice that a call has failed
BROKEN_MS = 400
RESTART_MS = (60, 900)
# Longer than every timeout.
LATE_MS = 60_000


class ViolationError(Exception):
    """A guarantee was broken.

    Args:
        guarantee: its letter (see docs/contributing/verification.md).
        text: what happened, for a person.
    """

    def __init__(self, guarantee: str, text: str) -> None:
        super().__init__(f"{guarantee}: {text}")
        self.guarantee, self.text = guarantee, text


class SimulatedCluster:
    """Everything that a schedule can act on.

    Args:
        initial: the app, and the data that is there at the beginning.
        options: which faults may happen.
        rng: decides whether they do.
    """

    # Of the process that has opened the log's store last.
    log_epoch = 0

    def __init__(self, initial: InitialState, options: Options, rng: SeededRandom) -> None:
        self.initial, self.options, self.rng = initial, options, rng
        self.app = initial.app
        self.sagas: Mapping[tuple[str, int], Saga] = {
            (saga.name, saga.version): saga for saga in self.app.sagas
        }
        self.shards = options.shards
        # Changes whenever the whole deployment is started.
        self.run = "run-1"
        # By key, how many submits callers have made
        self.submits: Counter[str] = Counter()
        self.now_ms = 0
        self.jumped_ms = 0
        # Whether random faults may happen.
        self.faulty = False
        # Whether points are counted, and processes may crash there.
        self.watched = False
        # Points at which the running process crashes, counted from 1.
        self.crash_points: frozenset[int] = frozenset()
        # Whether power fails with it, so that unsynced data is lost.
        self.power_fails = False
        # A scenario decides about crashes and message faults with these.
        self.crashes_at: Callable[[SimulatedCluster, str, str, str], bool] | None = None
        self.fault_of: Callable[[Message], str | None] | None = None
        # The same for requests to the provider of a service: the fault, and when they arrive.
        self.provider_fault_of: Callable[[str], tuple[str, int] | None] | None = None
        # By number of the message: "lose", "double", "late" or "swap".
        self.message_faults: Mapping[int, str] = {}
        self.points = self.messages = 0
        # Actions of callers that are scheduled and have not happened yet.
        self.planned = 0
        self.point_names: list[str] | None = None
        # The process that has a role now.
        self.roles: dict[str, SimulatedProcess] = {}
        # All processes that are alive, by name.
        self.processes: dict[str, SimulatedProcess] = {}
        # By role, a predecessor that is still alive.
        self.zombies: dict[str, SimulatedProcess] = {}
        self.cuts: set[tuple[str, str]] = set()
        self.decisions: dict[str, Decided] = dict(initial.decisions)
        # By service and partition, the epoch and shard that got the last reply.
        self.last_replies: dict[tuple[str, int], tuple[int, str]] = {}
        # Steps that any shard has ever parked, durably or not.
        self.parked: set[tuple[str, str]] = set()
        # Services that have written anything, apart from opening their files.
        self.worked: set[str] = set()
        self.answers: list[Answer] = []
        self.trace: list[tuple[int, str, str]] = []
        self.service_faults = self._choose_service_faults()
        # Time, order, process, and an action or a message.
        self._events: list[tuple[int, int, SimulatedProcess | None, Any]] = []
        self._order = 0
        self._numbers: dict[str, int] = {}
        self._all_processes: list[SimulatedProcess] = []
        self._running: SimulatedProcess | None = None
        # Whether a message may overtake another.
        self._may_overtake = options.delay_ms > 1 or options.late > 0
        # The point at which the running process is crashing.
        self._crashed_when = ""
        self.stores: Stores = initial.stores(self)
        self.outside = Outside()
        self.coverage = FailureCoverage(self)
        self.operator = Operator(self)

    @property
    def wall_ms(self) -> int:
        """The time of the wall clock, in Unix ms."""
        return WALL_MS + self.initial.ended_ms + self.now_ms + self.jumped_ms

    def start(self, role: str) -> None:
        """Start a process in a role; one that still runs there goes on as a zombie."""
        number = self._numbers[role] = self._numbers.get(role, 0) + 1
        process = self._make_process(role, number)
        previous = self.roles.get(role)
        if previous is not None and previous.alive:
            self.zombies[role] = previous
        self.roles[role] = self.processes[process.name] = process
        self._all_processes.append(process)
        self.note("start", process.name)
        self.run_as(process, process.loop.run, process.boot)

    def start_all(self) -> None:
        """Start every role that has no process."""
        for role in (
            "log",
            *(s.name for s in self.app.services),
            *(f"shard-{i}" for i in range(self.shards)),
            "client",
        ):
            if role not in self.roles:
                self.start(role)

    def crash(self, process: SimulatedProcess, why: str = "killed") -> None:
        """Kill a process; its successor starts after a while."""
        if not process.alive:
            return
        self.note(why, process.name)
        when, self._crashed_when = self._crashed_when, ""
        self.coverage.crashed(process, when, why)
        process.alive = False
        self.processes.pop(process.name, None)
        for call in process.received:
            call.caller.fail_after(1, call)
        if self.zombies.get(process.role) is process:
            del self.zombies[process.role]
        if process.role in self.stores.names:
            self.stores.died(process)
        if self.roles.get(process.role) is process:
            del self.roles[process.role]
            delay_ms = self.rng.between("restart", *RESTART_MS) if self.faulty else RESTART_MS[0]
            self.after(delay_ms, None, lambda: self.start_missing(process.role))

    def run_as(
        self, process: SimulatedProcess | None, action: Callable[..., None], *arguments: Any
    ) -> None:
        """Run an action as one process, which crashes if the action says so."""
        before, self._running = self._running, process
        try:
            action(*arguments)
        except Crashed:
            if process is not None:
                self.crash(process, "crashed")
        except SupersededError:
            assert process is not None
            self.crash(process, "superseded")
        except StaleMemoryError:
            assert process is not None
            self.crash(process, "could not read its store")
        except OSError as error:
            assert process is not None
            self.crash(process, f"died of {error.strerror or error}")
        except ViolationError:
            raise
        except InvariantViolation as error:
            self.violation("M", f"{process}: {error}")
        # The product must not raise anything here, so everything is a bug.
        except Exception as error:  # noqa: BLE001
            where = "".join(traceback.format_exception(error)[-3:])
            self.violation("bug", f"{process} raised {type(error).__name__}: {error}\n{where}")
        finally:
            self._running = before

    def freeze(self, process: SimulatedProcess) -> None:
        """Stop a process, as SIGSTOP does; its events wait."""
        if process.alive:
            self.note("stopped", process.name)
            process.frozen = True

    def thaw(self, process: SimulatedProcess) -> None:
        """Continue a stopped process; its waiting events happen in random order."""
        if not process.frozen:
            return
        self.note("continued", process.name)
        process.frozen, process.continued_ms = False, self.now_ms
        held, process.held = process.held, []
        if self.faulty:
            held = self.rng.shuffled("thaw", held)
        for action in held:
            self.after(0, process, action)

    def _choose_service_faults(self) -> Mapping[str, FaultSettings]:
        if not self.options.decline and not self.options.transient:
            return {}
        faults = FaultSettings(
            seed=self.rng.between("service", 1, 1 << 30),
            decline=self.options.decline,
            transient=self.options.transient,
        )
        return {service.name: faults for service in self.app.services}

    def _make_process(self, role: str, number: int) -> SimulatedProcess:
        if role == "log":
            return SimulatedLog(self, role, number)
        if role == "client":
            return SimulatedClient(self, role, number)
        if role.startswith("shard-"):
            return SimulatedShard(self, role, number)
        return SimulatedService(self, role, number)

    def start_missing(self, role: str) -> None:
        """Start a role that has no process, unless it is no longer wanted."""
        wanted = not role.startswith("shard-") or int(role[6:]) < self.shards
        if role not in self.roles and wanted:
            self.start(role)

    def after(
        self, delay_ms: int, process: SimulatedProcess | None, action: Callable[[], None]
    ) -> None:
        """Schedule an action, for a process if it is still alive then."""
        self._order += 1
        heapq.heappush(self._events, (self.now_ms + delay_ms, self._order, process, action))

    def run_until(self, end_ms: int) -> None:
        """Run all events that are due by then."""
        events = self._events
        while events and events[0][0] <= end_ms:
            at_ms, order, process, action = heapq.heappop(events)
            self.now_ms = at_ms
            if process is None:
                if type(action) is Message:
                    self._arrive(action, order)
                else:
                    action()
            elif process.frozen:
                process.held.append(action)
            elif process.alive:
                self.run_as(process, action)
        self.now_ms = end_ms

    def send(self, message: Message) -> None:
        """Send a message, which faults may lose, repeat or delay."""
        if self.watched:
            self.point("before sending", message.method)
        self.messages += 1
        options, rng = self.options, self.rng
        if not self.faulty:
            planned = (
                self.message_faults.get(self.messages)
                if self.fault_of is None
                else self.fault_of(message)
            )
            if planned is None:
                self._deliver_after(1, message)
            else:
                self._send_faulty(message, planned)
            return
        target = message.target if isinstance(message.target, str) else message.target.role
        if self.cuts and (message.source.role, target) in self.cuts:
            self.note("cut", f"{message.method} to {target}")
            self.coverage.cut(message, target)
            self._break(message)
            return
        if options.lose and rng.hits("lose", options.lose):
            self.note("lost", f"{message.method} to {target}")
            self.coverage.lost(message)
            self._break(message)
            return
        delay_ms = self._delay_ms()
        self._deliver_after(delay_ms, message)
        if delay_ms == options.late_ms and rng.between("gives up", 0, 1):
            self._break(message)
        if options.double and rng.hits("double", options.double):
            self.note("doubled", f"{message.method} to {target}")
            self._deliver_after(self._delay_ms(), message)

    def _break(self, message: Message) -> None:
        """Fail the call of a message; whether it has run, or will, the caller cannot know."""
        delay_ms = self.rng.between("broken", 1, BROKEN_MS) if self.faulty else BROKEN_MS
        message.call.caller.fail_after(delay_ms, message.call)

    def _delay_ms(self) -> int:
        options, rng = self.options, self.rng
        if options.late and rng.hits("late", options.late):
            return options.late_ms
        return 1 if options.delay_ms <= 1 else rng.between("delay", 1, options.delay_ms)

    def _send_faulty(self, message: Message, fault: str) -> None:
        self.note(fault, f"{message.method} from {message.source.name}")
        self._may_overtake = True
        if fault == "double":
            self._deliver_after(1, message)
            self._deliver_after(3, message)
        elif fault == "late":
            self._break(message)
            order = self._order + 1
            self.after(LATE_MS, None, lambda: self._arrive(message, order, late=True))
        elif fault == "swap":
            self._deliver_after(25, message)
        else:
            self.coverage.lost(message)
            self._break(message)

    def _deliver_after(self, delay_ms: int, message: Message) -> None:
        self._order += 1
        heapq.heappush(self._events, (self.now_ms + delay_ms, self._order, None, message))

    def _arrive(self, message: Message, order: int, *, late: bool = False) -> None:
        target = message.target
        process = self._process_of(target) if isinstance(target, str) else target
        if process is None or not process.alive:
            self._break(message)
            return
        if isinstance(target, str):
            process.received.setdefault(message.call)
        if self._may_overtake:
            self.coverage.arrived(process, message, order, late=late)
        if process.frozen:
            process.held.append(lambda: self._receive(process, message))
        else:
            self.run_as(process, self._receive, process, message)

    def _receive(self, process: SimulatedProcess, message: Message) -> None:
        self.note(message.method, process.name)
        if self.watched:
            self.point("on receiving", message.method)
            process.handle(message)
            self.point("after handling", message.method)
        else:
            process.handle(message)

    def _process_of(self, role: str) -> SimulatedProcess | None:
        zombie = self.zombies.get(role)
        if zombie is not None and self.rng.hits("to zombie", 0.4):
            return zombie
        return self.roles.get(role)

    def commit_ms(self, role: str) -> int:
        """Return how long the next commit takes."""
        slow_ms = self.options.slow_disk_ms
        return (
            self.rng.between("slow", 1, slow_ms)
            if self.faulty and slow_ms and role in self.stores.names
            else 1
        )

    def point(self, when: str, what: str) -> None:
        """Pass a point where the running process may crash."""
        process = self._running
        if process is None or process.role == "client":
            return
        self.points += 1
        if self.point_names is not None:
            self.point_names.append(f"{process.role} {when} ({what})")
        if self.points in self.crash_points or (
            self.faulty and self.rng.hits("crash", self.options.crash)
        ):
            self._crash_here(process, when, what)
        if self.crashes_at is not None and self.crashes_at(self, process.role, when, what):
            self._crash_here(process, when, what)

    def _crash_here(self, process: SimulatedProcess, when: str, what: str) -> None:
        self.note("crashes", f"{process.name} {when} ({what})")
        self._crashed_when = when
        raise Crashed

    def decided(self, transaction: str, decided: Decided) -> None:
        """Record a durable decision; a transaction never has another one."""
        known = self.decisions.setdefault(transaction, decided)
        if known.decision is not decided.decision:
            self.violation(
                "D",
                f"{transaction} was decided {known.decision.name}, then {decided.decision.name}",
            )

    def record_answer(self, answer: Answer) -> None:
        """Record the answer to a caller."""
        outcome = answer.outcome
        self.note("answered", f"{answer.key} {outcome.status.name} {outcome.code}")
        self.coverage.caller_answered(answer)
        self.answers.append(answer)

    def stop(self) -> None:
        """End all processes, dead ones included; the stores can still be read."""
        for process in self._all_processes:
            process.stop()

    def dismantle(self) -> None:
        """Remove all references between the parts, which the garbage collector finds slowly."""
        self.stop()
        for process in self._all_processes:
            if process.actor is not None:
                vars(process.actor).clear()
            vars(process).clear()
        vars(self.coverage).clear()
        vars(self.operator).clear()
        vars(self).clear()

    def violation(self, guarantee: str, text: str) -> None:
        """End the run: a guarantee was broken.

        Raises:
            ViolationError: always.
        """
        self.note("VIOLATION", f"{guarantee}: {text}")
        raise ViolationError(guarantee, text)

    def note(self, what: str, who: str) -> None:
        """Add a line to the trace."""
        self.trace.append((self.now_ms, what, who))

    @property
    def client(self) -> Any:
        """The process that submits, a `SimulatedClient`; None while there is none."""
        return self.roles.get("client")

    @property
    def log(self) -> Any:
        """The process of the transaction log, a `SimulatedLog`; None while there is none."""
        return self.roles.get("log")
