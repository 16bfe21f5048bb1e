"""Checks that a service answers the right shard in time, and asks about open steps."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable
from typing import TYPE_CHECKING, Any, NamedTuple, cast, override

from raytx.actors.runtime.inquiries import inquirer
from raytx.actors.runtime.steps.work import REPORT_AFTER_MS
from raytx.orchestrator.shard.service_channel import ServiceChannel
from raytx.testing.simulation.decoders import COMMANDS, INQUIRIES
from raytx.testing.simulation.layers import layer
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.testing.simulation.world import World
from raytx.wire.ids import partition_of
from raytx.wire.messages import Command, CommandBundle, Inquiry, Kind, Reply, Status
from raytx.wire.records import Staged
from simulation.engine.layered import SimulatedShard
from simulation.engine.processes.service_messages import is_abandoned

# This layer uses the methods of another one.
if TYPE_CHECKING:
    from simulation.engine.processes.service_messages import CheckedService as SimulatedService
else:
    from raytx.testing.simulation.processes.service import SimulatedService

# How long a service waits for the answers to its inquiries about prepared steps.
INQUIRE_MS_MAX = 2_000
# The longest time that a sender may go without a reply. The limit applies separately to each slow
# stage: the previous round, the command's own round, an external call, and the following round.
SILENT_MS_MAX = 2 * REPORT_AFTER_MS
DELAYS_MS = 50
# The number of inquiries allowed about a sleeping flow. One inquiry is normally enough, but several
# may be in flight at once, and one may go to the flow's previous shard.
INQUIRIES_ASLEEP_MAX = 4
_REPORTED = float("inf")
# Replies that a service may give to a shard that has lost its partition.
_UNFENCED = (Status.FENCED, Status.ERROR, Status.WORKING, Status.NOT_SERVING)
_FINISHERS = (Kind.COMMIT, Kind.ROLLBACK)
_ASKING = ("owner", "inquire")


@layer
class PromptService(SimulatedService):
    def __init__(self, cluster: World, role: str, number: int) -> None:
        super().__init__(cluster, role, number)
        self._senders: dict[str, _Sender] = {}
        self._serving_ms = 0
        # Flows that a shard has reported as asleep; the service must stop asking about them.
        self._asleep: set[str] = set()
        self._asked_asleep: Counter[Hashable] = Counter()
        # The prepared steps that the service has not asked about, with the time of the last reply
        # for each step.
        self._held: dict[tuple[str, str], int] = {}
        self._tracked_max = 0
        # For each partition whose shard has failed to answer, the inquiries that were sent since
        # then without looking up its owner.
        self._blind_inquiries: dict[int, int] = {}

    @override
    def start_serving(self) -> None:
        self._serving_ms = self.cluster.now_ms
        self._held = dict.fromkeys(self.actor._store.open_keys(), self._serving_ms)
        super().start_serving()

    @override
    def commanded(self, bundle: CommandBundle) -> None:
        super().commanded(bundle)
        peer = f"{bundle.sender}/{bundle.incarnation}"
        sender = self._senders.setdefault(peer, _Sender(bundle.incarnation, {}))
        for command in bundle.commands:
            self._arrived(sender, command)

    @override
    def replied(self, peer: str, reply: Reply) -> None:
        cluster = self.cluster
        sender = self._senders[peer]
        target = cluster.processes.get(sender.name)
        is_new = self._replied(sender, reply)
        cluster.coverage.replied(self.role, reply, to_zombie=cluster.is_zombie(sender.name))
        # A replaced service may give a carried vote, because the log refuses that vote.
        is_void = bool(reply.carried) and cluster.roles.get(self.role) is not self
        is_fenced = is_new and not is_void and reply.status not in _UNFENCED
        if is_fenced and isinstance(target, SimulatedShard):
            self._check_fence(target, partition_of(reply.transaction))
        super().replied(peer, reply)

    def waits_for_provider(self, step: tuple[str, str]) -> None:
        self._held.pop(step, None)

    @override
    async def call(self, role: str, method: str, payload: Any) -> bytes:
        if method == "owner":
            # Every inquiry begins with this call.
            self.cluster.coverage.fire("step_in_doubt")
            self._held = {
                key: ms for key, ms in self._held.items() if partition_of(key[0]) != payload
            }
        began_ms = self.cluster.now_ms
        answer = b""
        asked = self._check_addressee(payload) if method == "inquire" else ()
        try:
            answer = await super().call(role, method, payload)
        finally:
            if method in _ASKING:
                self._discount_wait(began_ms)
            if method == "owner":
                self._blind_inquiries.pop(payload, None)
            elif asked and (not answer or COMMANDS.decode(answer).is_misdirected):
                self._doubt_owners(asked)
        if method == "inquire":
            bundle = COMMANDS.decode(answer)
            commands = bundle.commands
            self._asleep.update(bundle.asleep)
            self.cluster.coverage.settled(commands)
            self.loop.call_soon(self._check_lets_sleep, INQUIRIES.decode(payload))
            for command in commands:
                # Run the check in a loop callback, because a task would swallow a violation that
                # must reach the loop.
                self.loop.call_soon(self._check_decided, command)
        return answer

    def _doubt_owners(self, partitions: Iterable[int]) -> None:
        # A service acts on a round of inquiries only when all its calls have ended.
        if not any(call.method in _ASKING for call in self.calls):
            self._blind_inquiries = dict.fromkeys(partitions, 0) | self._blind_inquiries

    def _check_addressee(self, inquiries: bytes) -> list[int]:
        """Check that inquiries do not rely on a doubtful owner, and return their partitions."""
        partitions = sorted(
            {partition_of(inquiry.transaction) for inquiry in INQUIRIES.decode(inquiries)}
        )
        for partition in filter(self._blind_inquiries.__contains__, partitions):
            self._blind_inquiries[partition] += 1
            # One inquiry may have been addressed before the failure.
            if self._blind_inquiries[partition] > 1:
                text = f"keeps asking a shard that may no longer own partition {partition}"
                self._report(Guarantee.EFFICIENT, text)
        return partitions

    def _discount_wait(self, since_ms: int) -> None:
        """Do not count the wait for an inquiry against the steps that are queued behind it."""
        now_ms = self.cluster.now_ms
        self._held = {key: ms + now_ms - max(ms, since_ms) for key, ms in self._held.items()}

    def _check_lets_sleep(self, inquiries: list[Inquiry]) -> None:
        log = self.cluster.served_log()
        if self.cluster.faulty or log is None:
            return
        # A service must keep asking while the rollback of an abandoned hold fails.
        releasing = {
            inquiry.transaction
            for inquiry in inquiries
            if not inquiry.execution
            and is_abandoned(log.transactions.get(inquiry.transaction), inquiry.step)
        }
        for inquiry in (inquiry for inquiry in inquiries if inquiry.transaction not in releasing):
            if not self._shard_is_informed(inquiry.transaction):
                continue
            stored = log.transactions.get(inquiry.transaction)
            if stored and stored.flow and stored.flow.wait and not inquiry.wound:
                key = (inquiry.transaction, inquiry.step, len(stored.flow.stages))
                self._asked_asleep[key] += 1
                if self._asked_asleep[key] > INQUIRIES_ASLEEP_MAX:
                    text = f"{self.role} keeps asking about {inquiry.transaction}, which sleeps"
                    self.cluster.violation(Guarantee.EFFICIENT, text)

    def _shard_is_informed(self, transaction: str) -> bool:
        """Whether the transaction's shard has started, and has the log's reply to its stages."""
        role = f"shard-{partition_of(transaction) % self.cluster.shards}"
        if not self.cluster.is_serving(role):
            return False
        unlogged = cast(SimulatedShard, self.cluster.roles[role]).unlogged
        return not any(
            isinstance(record, Staged) and record.transaction == transaction for record in unlogged
        )

    def _arrived(self, sender: _Sender, command: Command) -> None:
        """Check that the service neither ignored a command nor held a step without an inquiry."""
        now_ms = self.cluster.now_ms
        key = (command.transaction, command.step)
        name = f"{command.kind.name} of {command.transaction} {command.step}"
        before = sender.unanswered.get((*key, command.kind))
        if before and command.kind is Kind.PREPARE and before.command.execution < command.execution:
            # A service need not answer the prepares of an execution that has been replaced.
            before = None
        since_ms = now_ms if before is None else before.since_ms
        if not self.serving or self.actor._state != "serving":
            # Do not expect a reply, because the actor rejects the command unless it starts serving
            # soon.
            since_ms = _REPORTED
        rounds_ms = 3 * min(self.cluster.options.slow_disk_ms, SILENT_MS_MAX)
        if self._silent_ms(since_ms) > SILENT_MS_MAX + rounds_ms + DELAYS_MS:
            self.cluster.violation(
                Guarantee.LIVE, f"{self.role} did not answer {name} until it was sent again"
            )
        sender.unanswered[*key, command.kind] = _Unanswered(command, since_ms)
        if not self.has_ledger:
            return
        self._tracked_max = max(self._tracked_max, len(self.actor._in_doubt))
        if command.kind in _FINISHERS:
            held_ms = self._silent_ms(self._held.pop(key, now_ms))
            options = self.cluster.options
            # Each page of inquiries that is ahead of the step may wait for the disk too.
            held_ms -= self._tracked_max // inquirer.INQUIRIES_MAX * options.slow_disk_ms
            is_asking = any(call.method in _ASKING for call in self.calls)
            if (
                not is_asking
                and command.transaction not in self._asleep
                and held_ms
                > 3 * (options.in_doubt_after_ms + options.slow_disk_ms) + INQUIRE_MS_MAX
                # Check that the step is still open, because a late copy of a prepare gets a vote
                # even after the step has finished.
                and self.actor._runner.still_open([key])
            ):
                self.cluster.violation(
                    Guarantee.LIVE,
                    f"{self.role} held {key} for {held_ms} ms and did not ask until {name}",
                )

    def _silent_ms(self, since_ms: float) -> float:
        """Return how long the process has been serving without a pause since the given time."""
        if not self.serving:
            return 0
        return self.cluster.now_ms - max(since_ms, self.continued_ms, self._serving_ms)

    def _replied(self, sender: _Sender, reply: Reply) -> bool:
        """Return whether a reply answers the step's newest message rather than an older one."""
        key = (reply.transaction, reply.step)
        # The refusal of a locking step holds locks too.
        is_vote = reply.status is Status.YES or (reply.status is Status.NO and reply.ticket)
        if is_vote and key in self._held:
            # A vote that was voided and is given again begins a new wait for the decision.
            self._held[key] = self.cluster.now_ms
        before = sender.unanswered.get((*key, reply.kind))
        if before is None:
            return False
        if ServiceChannel.settles(reply, before.command):
            del sender.unanswered[*key, reply.kind]
        else:
            sender.unanswered[*key, reply.kind] = before._replace(since_ms=_REPORTED)
        if reply.attempt != before.command.attempt:
            return False
        if is_vote:
            # A rollback that arrived before this reply may already have started its own external
            # call.
            if self.has_ledger and key not in self.actor._async_calls:
                self._held[key] = self.cluster.now_ms
        elif reply.status in (Status.ACK, Status.APPLIED):
            self._held.pop(key, None)
        return True


class _Unanswered(NamedTuple):
    """A command that has no final reply yet, and the last time that its sender heard anything."""

    command: Command
    since_ms: float


class _Sender(NamedTuple):
    """A shard's process and its unanswered commands, keyed by transaction, step and kind."""

    name: str
    unanswered: dict[tuple[str, str, Kind], _Unanswered]
