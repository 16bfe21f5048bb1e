"""The cluster of a random schedule, whose faults strike at events as well as at times.

An event is the sending or receiving of a kind of message, a write or sync of a store, or a
situation. Each schedule draws which kinds of event are its targets. A target is struck less often
each time that it occurs, so a rare kind gets nearly as many faults as a common one.

This module also names the contents of a message, so that faults can be aimed at any kind of them.
The names come from the protocol's own types, so a new method, record or status needs no entry here.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator
from functools import lru_cache, partial
from typing import Any

import msgspec

from raytx.testing.budget import OutOfTime, checkpoint, left_s
from raytx.testing.disk.device import Crashed
from raytx.testing.simulation.clusters.cluster import SimulatedCluster
from raytx.testing.simulation.decoders import APPEND, COMMANDS, INQUIRIES, REPLIES
from raytx.testing.simulation.fault_options import Options, forks_of
from raytx.testing.simulation.processes.process import NetworkMessage, SimulatedProcess
from raytx.testing.simulation.seeded_random import SeededRandom
from raytx.testing.simulation.stores.storage import InitialState
from raytx.testing.simulation.workload import Workload
from raytx.wire.erasure import EraseRequest
from raytx.wire.log_messages import AppendRequest, RedoReply, TakeReply
from raytx.wire.messages import Command, CommandBundle, Position, ReplyBundle, Wire
from raytx.wire.records import Decided
from raytx.wire.step_names import BUILT_IN

# The delay between an event and its fault.
_AFTER_MS = (0, 0, 0, 2, 5, 30, 300)
# How long a fault lasts: for a few messages, a few retries, or beyond a short retention period.
_LENGTHS_MS = (30, 400, 2_000, 4_000)
# A variation strikes at one of this many events after its fork. With 0 it only changes the timing,
# because a crash would discard whatever rare state the processes have in memory.
_FORK_EVENTS = (1, 1, 1, 2, 3, 5, 8, 20, 0, 0, 0, 0)
_BUSY_EVENTS = 24

_IDLE = ("poll", "nothing")
_DECODERS: dict[str, msgspec.msgpack.Decoder[Any]] = {
    "commands": COMMANDS,
    "replies": REPLIES,
    "append": APPEND,
    "inquire": INQUIRIES,
    "erase": msgspec.msgpack.Decoder(EraseRequest),
    "answer to inquire": COMMANDS,
    "answer to redo": msgspec.msgpack.Decoder(RedoReply),
    "answer to take": msgspec.msgpack.Decoder(TakeReply),
    "answer to position": msgspec.msgpack.Decoder(Position),
}


class AimedCluster(SimulatedCluster):
    """A cluster that aims faults as far as its options ask for that.

    Attributes:
        moments: the times at which each situation and kind of message occurred during the faults.
        interferences: actions of callers and clocks, one of which may accompany any strike.
    """

    # The number of events until the strike that follows a fork.
    _countdown = 0

    def __init__(self, initial: InitialState, options: Options, rng: SeededRandom) -> None:
        super().__init__(initial, options, rng)
        self.moments: dict[str, list[int]] = defaultdict(list)
        self.interferences: list[Callable[[], None]] = [self._age]
        self._seen = Counter[str]()
        # The roles that took part in the latest events, which are the ones worth harming.
        self._busy = deque[str](maxlen=_BUSY_EVENTS)
        # The planned faults that an event may bring forward.
        self._pending: list[Callable[[], None]] = []
        for at_ms, salt in forks_of(options.variation):
            self.after(at_ms, None, partial(self._fork, salt))

    def add_operators(self, workload: Workload) -> None:
        """Let a layer plan its own faults, once all others have been planned."""

    def begin_calm(self, _workload: Workload) -> bool:
        """Prepare for the transactions that follow the faults; return whether they are to run."""
        return True

    def finish(self, workload: Workload) -> None:
        """Let a layer go on after the schedule has passed its checks."""

    def plan_faults(self, kind: str, count: int, fault: Callable[[], None]) -> None:
        """Schedule faults at random times, unless a strike sets them off earlier."""
        for _ in range(count):
            before = len(self.rng.fired)
            once = partial(fault)
            super().plan_faults(kind, 1, partial(self._set_off, once))
            if len(self.rng.fired) > before:
                self._pending.append(once)

    def _set_off(self, fault: Callable[[], None]) -> None:
        if fault in self._pending:
            self._pending.remove(fault)
            fault()

    def start_missing(self, role: str) -> None:
        """Start some processes late, so that the others must do without them for seconds."""
        is_on = self.faulty and self.options.strikes and self.rng.is_chosen("slow starts", 0.5)
        # As with other events, the first start in a role is struck most often.
        chance = 0.25 if role in self.starts else 0.9
        if is_on and role != "client" and self.rng.hits("slow start", chance):
            self.after(self._length_ms("start"), None, partial(super().start_missing, role))
        else:
            super().start_missing(role)

    def skip_to(self, wall_ms: int) -> None:
        """Also count the events afresh, so that old flows get as many faults as new ones."""
        if wall_ms > self.wall_ms + self.options.retention_ms:
            self._seen = Counter({kind: count // 2 for kind, count in self._seen.items()})
        super().skip_to(wall_ms)

    def run_until(self, end_ms: int) -> None:
        checkpoint()
        if not left_s():
            raise OutOfTime
        super().run_until(end_ms)

    def point(self, when: str, what: str) -> None:
        super().point(when, what)
        if self.faulty and what in self.stores.names and self._scheduler.running is not None:
            self._pass(f"{when} ({what})", when, self._scheduler.running)

    def send(self, message: NetworkMessage) -> None:
        kinds = kinds_of(message) if self.faulty else ()
        for kind in kinds:
            self._pass(
                f"sending {kind}",
                "before sending",
                message.source,
                has_work=kind != name_of(message),
            )
            if kind.endswith("to COMMIT"):
                self._endanger(kind, message.source)
        super().send(message)

    def _endanger(self, reply: str, service: SimulatedProcess) -> None:
        """Aim losses of power at the first commits, when a service has the most to lose."""
        is_on = self.options.losses and self.options.delays
        if is_on and self.rng.hits("loss after commit", 0.5 / self._seen[f"sending {reply}"]):
            self.after(0, None, partial(self.while_faulty, partial(self._lose_power, service)))

    def _receive(self, process: SimulatedProcess, message: NetworkMessage) -> None:
        kinds = kinds_of(message) if self.faulty else ()
        for kind in kinds:
            self.moments[kind].append(self.now_ms)
            has_work = kind != name_of(message)
            if not self._pass(
                f"receiving {kind}", "on receiving", process, message, has_work=has_work
            ):
                return
        super()._receive(process, message)

    def _transmit(self, message: NetworkMessage) -> None:
        if self.faulty and self.options.delays:
            for kind in kinds_of(message):
                if self._is_late(kind, message):
                    self._delay(kind, message)
                    return
        super()._transmit(message)

    def _is_late(self, kind: str, message: NetworkMessage) -> bool:
        caller = message.call.caller
        name = f"late {kind}"
        chance = self.options.delays
        # A process recovers only once, so its work is rare however often others have recovered.
        if not caller.serving and caller.role != "client" and work_in(content_of(message)):
            return self.rng.hits(name, chance)
        count = self._seen[f"sending {kind}"] + 1
        return self.rng.is_chosen(name, 0.3) and self.rng.hits(name, chance / count)

    def _delay(self, kind: str, message: NetworkMessage) -> None:
        delay_ms = min(self._length_ms(kind), self.options.late_ms)
        self.note("delayed", f"{kind} to {message.target_role} by {delay_ms} ms")
        self._network.deliver_after(delay_ms, message)
        if not self.rng.between(f"gives up {kind}", 0, 3):
            self._network.break_call(message)

    def _fork(self, salt: int) -> None:
        self.note("variation", str(salt))
        self.rng.fork(salt)
        self._countdown = self.rng.pick("fork", _FORK_EVENTS)

    def _pass(
        self,
        event: str,
        when: str,
        process: SimulatedProcess,
        message: NetworkMessage | None = None,
        *,
        has_work: bool = False,
    ) -> bool:
        """Pass an event; return False if a strike holds back the message that was arriving."""
        self._busy.append(process.role)
        if not self._is_struck(event, has_work=has_work):
            return True
        if message is not None and not self.rng.between(f"instead of {event}", 0, 2):
            self._delay(event, message)
            self._strike(event, None)
            return False
        may_crash = process is self._scheduler.running and process.role != "client"
        if may_crash and not self.rng.between(f"before {event}", 0, 4):
            self.note("crashes", f"{process.name} {event}")
            self.crashed_when = when
            raise Crashed
        self._strike(event, process)
        return True

    def _is_struck(self, event: str, *, has_work: bool = True) -> bool:
        """Count an event, and draw whether a fault strikes at it."""
        self._seen[event] += 1
        self._countdown -= 1
        if self._countdown == 0:
            return self.rng.planned("variation")
        # Every restart causes many routine events, which would otherwise draw most strikes.
        is_target = self.rng.is_chosen(event, self.options.strikes / (1 if has_work else 5))
        return is_target and self.rng.hits(event, 1 / (self._seen[event] + 1))

    def _strike(self, event: str, process: SimulatedProcess | None) -> None:
        """Harm the event's process, another one, or both, and possibly interfere as well."""
        rng = self.rng
        choice = f"strike {event}"
        others = [
            other
            for other in self.roles.values()
            if other is not process and other.role in self._busy
        ]
        other = rng.pick(choice, others) if others else None
        blows = (
            self.crash,
            self.crash,
            self._lose_power,
            self._stall,
            self._replace,
            self._isolate,
        )
        faults: list[Callable[[], None]] = [
            partial(rng.pick(choice, blows), victim)
            for victim in rng.pick(choice, ([process], [process], [process, other], [other], []))
            if victim is not None and victim.role != "client"
        ]
        if not faults or not rng.between(choice, 0, 2):
            planned: list[Callable[[], None]] = [
                partial(self._set_off, strike) for strike in self._pending
            ]
            faults.append(rng.pick(choice, [*self.interferences, *planned]))
        self.note("strike", f"at {event}")
        for fault in faults:
            self.after(rng.pick(choice, _AFTER_MS), None, partial(self.while_faulty, fault))

    def _lose_power(self, process: SimulatedProcess) -> None:
        self.lose_writes(process.role)

    def _stall(self, process: SimulatedProcess) -> None:
        self.freeze(process, self._length_ms("stall"))

    def _replace(self, process: SimulatedProcess) -> None:
        """Start a successor beside a process, which may be paused meanwhile."""
        if self.roles.get(process.role) is process and process.role not in self.zombies:
            if self.rng.between("zombie frozen", 0, 1):
                self._stall(process)
            self.start(process.role)

    def _isolate(self, process: SimulatedProcess) -> None:
        """Lose the messages to or from a process for a while."""
        is_deaf = self.rng.between("deaf", 0, 1)
        role = process.role
        cuts = {(peer, role) if is_deaf else (role, peer) for peer in self.roles}
        self.note("cut", f"everything {'to' if is_deaf else 'from'} {role}")
        self.cuts |= cuts
        self.after(self._length_ms("cut"), None, partial(self.cuts.difference_update, cuts))

    def _age(self) -> None:
        super().skip_to(self.wall_ms + _LENGTHS_MS[-1])

    def _length_ms(self, fault: str) -> int:
        most_ms = self.rng.pick(f"length of {fault}", _LENGTHS_MS)
        return self.rng.between(f"length of {fault}", most_ms // 3, most_ms)


def name_of(message: NetworkMessage) -> str:
    return f"answer to {message.call.method}" if message.method == "answer" else message.method


def content_of(message: NetworkMessage) -> Any:
    """Return the decoded body, or None for an error or a message that nobody looks into."""
    return _decoded(name_of(message), message.body) if isinstance(message.body, bytes) else None


def kinds_of(message: NetworkMessage) -> list[str]:
    """Return each kind of command, reply or record in a bundle, or else the message's name."""
    if message.method in _IDLE:
        return []
    name = name_of(message)
    return _kinds(name, message.body) if isinstance(message.body, bytes) else [name]


def _decoded(name: str, body: bytes) -> Any:
    return _DECODERS[name].decode(body) if name in _DECODERS else None


# Each message is named when it is sent, when it is transmitted, and when it arrives.
@lru_cache(maxsize=64)
def _kinds(name: str, body: bytes) -> list[str]:
    content = _decoded(name, body)
    kinds = dict.fromkeys(_kinds_in(content))
    return [*kinds] or [f"{name} with {work}" for work in work_in(content)] or [name]


def work_in(content: object) -> list[str]:
    """Name the fields of a message that list transactions, votes or the like, and are not empty."""
    fields = msgspec.structs.asdict(content) if isinstance(content, Wire) else {}
    lists = ((name, value) for name, value in fields.items() if value and isinstance(value, list))
    return [name for name, items in lists if isinstance(items[0], Wire)]


def _kinds_in(content: object) -> Iterator[str]:
    if isinstance(content, CommandBundle):
        yield from map(_kind_of_command, content.commands)
    elif isinstance(content, ReplyBundle):
        yield from (f"{reply.status.name} to {reply.kind.name}" for reply in content.replies)
    elif isinstance(content, AppendRequest):
        for record in (record.record for record in content.records):
            name = type(record).__name__
            yield f"{name} {record.decision.name}" if isinstance(record, Decided) else name


def _kind_of_command(command: Command) -> str:
    if not command.execution:
        return command.kind.name
    what = command.operation if command.step_kind in BUILT_IN else "a locking step"
    return f"{command.kind.name} of {what}"
