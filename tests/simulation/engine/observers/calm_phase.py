"""Checks for a phase without faults: no message is sent twice, and no timeout is needed.

Retries and timeouts hide many bugs, because every transaction still ends correctly. Without faults
there is nothing to recover from, so any retry or timeout is itself a sign of a bug.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Iterable
from graphlib import CycleError, TopologicalSorter
from typing import Any

from raytx.errors import ErrorCode
from raytx.orchestrator.core.commit.finishing import SYNC_EVERY_MS
from raytx.orchestrator.core.policy.yielding import VICTIM_PAUSE_MS
from raytx.testing.simulation.decoders import APPEND, COMMANDS, OUTCOMES, REPLIES, REQUESTS
from raytx.wire.messages import Command, Kind, OutcomeStatus, Reply, Status
from raytx.wire.records import Decided, Ended, Parked, Record, Staged

# The longest silence allowed. It exceeds any bundling delay.
SILENCE_MS_MAX = 100
# Each result that is not ready when its call is answered may cost one extra poll.
POLLS_PER_MESSAGE_MAX = 2
# A cycle of lock waits counts as a deadlock after this time, which is long enough to retry a wound
# several times after a process restarts.
DEADLOCK_MS_MAX = 4_000
_FAILURES = (Status.ERROR, Status.NOT_SERVING, Status.FENCED)

Step = tuple[str, str]


class CalmPhase:
    """Observes every message, starting from a moment when a healthy cluster is idle.

    `report` is called with the description of each needless message or wait. If `locks` is true,
    inquiries are allowed, because wounds are sent as inquiries. The checks stop once the phase is
    `disturbed`, for example by a handler that fails.
    """

    def __init__(
        self, now_ms: Callable[[], int], report: Callable[[str], None], *, locks: bool = False
    ) -> None:
        self.disturbed = False
        self._now_ms = now_ms
        self._report = report
        self._locks = locks
        self._sent: Counter[Hashable] = Counter()
        self._keys: set[str] = set()
        # The number of operators' actions, and of requests that reuse a key. Each may make a shard
        # send a commit again in order to read the results, or finish a transaction again whose
        # Ended is not stored yet.
        self._rereads = 0
        # Callers without an answer, and decided transactions that have not ended.
        self._callers = 0
        self._open: set[str] = set()
        # The transactions that the log has not stored, usually because their key was in use.
        self._refused: set[str] = set()
        # The steps that are waiting for their service or its provider now, and all steps that have
        # ever waited.
        self._waiting: set[Step] = set()
        self._slow: set[Step] = set()
        self._locked_out: set[Step] = set()
        # The transactions that have met holds. Their shards poll, and a victim pauses.
        self._held: set[str] = set()
        # The steps that are applied, and wait for the shard to repeat their message.
        self._applied: set[Step] = set()
        # The latest execution of each transaction that has been parked. Each execution of a saga
        # sends its providers' prepares again, to learn whether the requests have changed.
        self._reruns: dict[str, int] = {}
        # For each step that a saga has replaced, the number of its later replacements. A saga keeps
        # no record of finished rollbacks, so it sends them again after each one.
        self._replaced: dict[Step, int] = {}
        self._progress_ms = now_ms()
        # When the coordinator last queued a command for each step.
        self._queued_ms: dict[Step, int] = {}
        self._messages = 0
        self._polls = 0
        self._checks = {
            "exchange": self._requests,
            "outcomes": self._outcomes,
            "append": self._records,
            "commands": self._commands,
            "replies": self._replies,
        }

    def asked(self) -> None:
        self._progress("a caller's request")
        self._callers += 1

    def answered(self) -> None:
        self._progress("a caller's answer")
        self._callers -= 1

    def calls_provider(self, step: Step) -> None:
        self._progress(f"the external call of {step}")
        self._waiting.add(step)
        self._slow.add(step)

    def queued(self, commands: Iterable[Command]) -> None:
        for command in commands:
            self._queued_ms[command.transaction, command.step] = self._now_ms()

    def unanswered(self, records: Iterable[Record]) -> None:
        """Note that the log has not answered these records, so the shard must resend them."""
        self._sent.subtract(map(repr, records))

    def not_begun(self, transactions: Iterable[str]) -> None:
        """Note that the log has refused these Begun records, and thus any decision behind them."""
        self._refused.update(transactions)
        self._open -= self._refused

    def sent(self, method: str, body: Any) -> None:
        """Check a message. `method` is the message's name in traces."""
        if method == "poll":
            self._polls += 1
            if self._polls > POLLS_PER_MESSAGE_MAX * self._messages + 1 and not self._slow:
                self._needless(f"{self._polls} empty calls for {self._messages} messages")
        elif method == "owner" and not self._slow and not self._locks:
            self._needless("a service asks for a decision although no step was slow")
        elif check := self._checks.get(method):
            self._progress(method)
            check(body)

    def _requests(self, body: bytes) -> None:
        bundle = REQUESTS.decode(body)
        requests: list[Any] = [*bundle.submits, *bundle.cancels, *bundle.lookups, *bundle.signals]
        self._rereads += len(bundle.acts)
        for request in requests:
            self._once(("request", request.number))
            if request.key in self._keys:
                self._rereads += 1
            self._keys.add(request.key)

    def _outcomes(self, body: bytes) -> None:
        for outcome in OUTCOMES.decode(body).outcomes:
            self.disturbed |= outcome.status is OutcomeStatus.RETRY or outcome.retry_after_ms > 0
            self._once(("outcome of request", outcome.number))

    def _records(self, body: bytes) -> None:
        for item in APPEND.decode(body).records:
            record = item.record
            self._once(repr(record))
            if isinstance(record, Decided) and record.transaction not in self._refused:
                self._open.add(record.transaction)
                self._held.discard(record.transaction)
                # A timeout needs no check, because the silence before it is already reported.
                is_unavailable = record.code == ErrorCode.SERVICE_UNAVAILABLE and not self._slow
                if is_unavailable or record.code == ErrorCode.FINGERPRINT:
                    self._needless(f"{record.transaction} is aborted with {record.code}")
            elif isinstance(record, Ended):
                self._open.discard(record.transaction)
            elif isinstance(record, Parked):
                self._reruns.setdefault(record.transaction, 0)
            elif isinstance(record, Staged) and record.wait is not None:
                # The flow is falling asleep, so its callers are allowed to poll from now on.
                self._waiting.add((record.transaction, ""))
                self._slow.add((record.transaction, ""))
            elif isinstance(record, Staged) and record.replaces and not record.steps:
                self._note_replacement(record)

    def _note_replacement(self, record: Staged) -> None:
        for step in self._replaced:
            if step[0] == record.transaction:
                self._replaced[step] += 1
        self._replaced |= {(record.transaction, name): 0 for name in record.abandoned}

    def _commands(self, body: bytes) -> None:
        for command in COMMANDS.decode(body).commands:
            step = (command.transaction, command.step)
            queued_ms = self._now_ms() - self._queued_ms.pop(step, self._now_ms())
            if queued_ms > SILENCE_MS_MAX:
                self._needless(f"{command.kind.name} of {step} was queued for {queued_ms} ms")
            number = command.execution
            if command.kind is Kind.PREPARE and step[0] in self._reruns:
                number = self._reruns[step[0]] = number or self._reruns[step[0]]
            if self._slow and step in self._locked_out:
                # While a slow transaction holds the lock, the same attempt is resent after each
                # timeout.
                continue
            attempt = command.attempt if step in self._slow else 0
            more = self._rereads if command.kind is not Kind.PREPARE else 0
            more += self._replaced.get(step, 0) if command.kind is Kind.ROLLBACK else 0
            ticket = command.ticket if step[0] in self._held else 0
            execution = (number, ticket) if number else ()
            repeat = ("repeat",) if step in self._applied else ()
            self._once((command.kind.name, *step, attempt, *execution, *repeat), more)

    def _replies(self, body: bytes) -> None:
        for reply in REPLIES.decode(body).replies:
            step = (reply.transaction, reply.step)
            status = reply.status
            self._messages += 1
            if status in _FAILURES or (status is Status.NO and reply.kind is not Kind.PREPARE):
                self.disturbed = True
            elif reply.lock is not None:
                # A lock wait does not justify a timeout, because the wait ends when the holder
                # finishes or is wounded.
                self._locked_out.add(step)
                if reply.code == ErrorCode.HELD:
                    self._held.add(reply.transaction)
            elif status in (Status.NOT_YET, Status.WORKING):
                self._waiting.add(step)
                self._slow.add(step)
            elif status is Status.APPLIED:
                self._waiting.discard(step)
                self._applied.add(step)
            elif status is Status.ACK or reply.kind is Kind.PREPARE:
                self._waiting.discard(step)
                self._applied.discard(step)

    def _once(self, message: Hashable, more: int = 0) -> None:
        self._messages += 1
        self._sent[message] += 1
        if self._sent[message] > 1 + more:
            self._needless(f"{message} was sent twice")

    def _progress(self, what: str) -> None:
        now_ms = self._now_ms()
        silent_ms = now_ms - self._progress_ms
        self._progress_ms = now_ms
        awaits_sync = self._applied and not self._callers
        allowed_ms = SILENCE_MS_MAX + (SYNC_EVERY_MS if awaits_sync else 0)
        allowed_ms += VICTIM_PAUSE_MS if self._held else 0
        if silent_ms > allowed_ms and (self._callers or self._open) and not self._waiting:
            self._needless(f"work was left undone for {silent_ms} ms, until {what}")

    def _needless(self, text: str) -> None:
        if not self.disturbed:
            self._report(f"without any fault, {text}")


class Deadlocks:
    """Finds cycles of lock waits that outlast the faults.

    Without this check, a deadline would end such a deadlock and hide it.
    """

    def __init__(self) -> None:
        # When each lock wait was first and last reported, keyed by waiter, execution, step and
        # holder. Two steps that wait for the same holder in turn are separate waits.
        self._waits: dict[tuple[str, int, str, str], tuple[int, int]] = {}

    def waits(self, reply: Reply, now_ms: int) -> list[str]:
        """Note that a step waits for a lock; return the transactions of a lasting cycle, if any."""
        assert reply.lock is not None
        wait = (reply.transaction, reply.execution, reply.step, reply.lock.holder)
        self._waits[wait] = (self._waits.get(wait, (now_ms,))[0], now_ms)
        graph: TopologicalSorter[str] = TopologicalSorter()
        for (waiter, _, _, holder), (first_ms, last_ms) in self._waits.items():
            if last_ms - first_ms > DEADLOCK_MS_MAX and now_ms - last_ms < DEADLOCK_MS_MAX / 2:
                graph.add(waiter, holder)
        try:
            graph.prepare()
        except CycleError as error:
            return list(error.args[1])
        return []
