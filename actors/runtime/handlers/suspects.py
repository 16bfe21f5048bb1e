"""Counts the crashes of the steps and queries that were running when a process exited.

After `CRASHES_MAX` crashes a step is quarantined. The service then refuses the step with
E_QUARANTINED, so that the shard aborts the transaction or parks the step. An operator's retry or a
new run of the deployment lets the step run again, and one more crash puts it back in quarantine. A
final reply resets the step's count.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

import msgspec
from msgspec.structs import replace

from raytx.actors.runtime.steps.ledger import Key
from raytx.actors.runtime.stored_state.store import Store
from raytx.errors import ErrorCode
from raytx.telemetry.event_log import log_event
from raytx.wire.ids import began_ms_of, kept_from_ms
from raytx.wire.messages import Command, Kind, Reply, Status

CRASHES_MAX: Final = 3
SUSPECTS: Final = "suspects"
# ERROR is not final, because a call that timed out may still be blocking its thread.
_FINAL: Final = frozenset({Status.YES, Status.NO, Status.NOT_YET, Status.ACK})


class Mark(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The message that the app's code is handling.

    Attributes:
        transaction: the transaction's id, or "" for a query.
        step: the step's name, or a query's name and a digest of its request.
        kind: a `Kind`; 0 for a query.
        sent: the sender's epoch and the attempt, which order the messages of one step and kind.
        retried_ms: see `Command`.
    """

    transaction: str
    step: str
    kind: int = 0
    sent: tuple[int, int] = (0, 0)
    retried_ms: int = 0


class Suspect(msgspec.Struct, frozen=True, array_like=True):
    """A step or query whose code was running when the process exited.

    Attributes:
        mark: the mark of the latest crash.
        crashes: the number of crashes.
        run: the id of the deployment's run in which the latest crash happened, or "" once an
            operator has retried the step.
    """

    mark: Mark
    crashes: int
    run: str


class Suspects:
    """The suspects of a service. After each change, `save` gets them as the value of `SUSPECTS`."""

    def __init__(
        self, service: str, run: str, stored: dict[Key, Suspect], save: Callable[[bytes], None]
    ) -> None:
        self._service = service
        self._run = run
        self._suspects = stored
        self.save = save

    @property
    def is_empty(self) -> bool:
        return not self._suspects

    def crashes_of(self, transaction: str) -> int:
        """Return the most crashes of a transaction's steps. A refused step counts as one."""
        suspects = (one for key, one in self._suspects.items() if key[0] == transaction)
        return max((1 if self.refusal(one.mark) else one.crashes for one in suspects), default=0)

    def note_crash(self, marks: Iterable[Mark]) -> None:
        for mark in marks:
            self._count_crash(mark)
        self._save()

    def forget(self, transaction: str) -> None:
        self.clear_suspicion(
            [one.mark for key, one in self._suspects.items() if key[0] == transaction]
        )

    def on_trial(self) -> list[Key]:
        """Return the steps that one more crash would put in quarantine."""
        return [
            key
            for key, suspect in list(self._suspects.items())
            if key[0] and suspect.crashes >= CRASHES_MAX - 1 and not self.refusal(suspect.mark)
        ]

    def refusal(self, mark: Mark) -> str:
        """Return why a message must not run, or ""."""
        key = (mark.transaction, mark.step)
        suspect = self._suspects.get(key)
        if (
            suspect is None
            or suspect.crashes < CRASHES_MAX
            or (suspect.run, suspect.mark.kind) != (self._run, mark.kind)
        ):
            return ""
        # After a crash the shard sends the step again, which must not count as a second retry.
        if mark.retried_ms not in (0, suspect.mark.retried_ms):
            self._suspects[key] = replace(suspect, run="")
            return ""
        return self._describe(suspect)

    def note_replies(self, replies: Iterable[Reply | None]) -> None:
        """Clear the suspects that have a final reply, or whose step has ended."""
        if not self._suspects:
            return
        marks = []
        for reply in replies:
            if reply is None or reply.status not in _FINAL or reply.code == ErrorCode.QUARANTINED:
                continue
            suspect = self._suspects.get((reply.transaction, reply.step))
            if suspect and (reply.status is Status.ACK or reply.kind == suspect.mark.kind):
                marks.append(suspect.mark)
        self.clear_suspicion(marks)

    def clear_suspicion(self, marks: Iterable[Mark]) -> None:
        """Forget the crashes of the suspects whose latest crash has one of these marks."""
        known = len(self._suspects)
        for mark in marks:
            key = (mark.transaction, mark.step)
            suspect = self._suspects.get(key)
            if suspect is not None and suspect.mark == mark:
                del self._suspects[key]
        if len(self._suspects) < known:
            self._save()

    def _count_crash(self, mark: Mark) -> None:
        key = (mark.transaction, mark.step)
        before = self._suspects.get(key)
        suspect = Suspect(mark, before.crashes + 1 if before else 1, self._run)
        self._suspects[key] = suspect
        if suspect.crashes >= CRASHES_MAX:
            log_event(
                "quarantined",
                level="ERROR",
                service=self._service,
                transaction=mark.transaction,
                step=mark.step,
                code=ErrorCode.QUARANTINED,
                message=self._describe(suspect),
            )
        else:
            log_event(
                "suspected",
                level="WARNING",
                service=self._service,
                transaction=mark.transaction,
                step=mark.step,
                message=f"its code was running at crash {suspect.crashes} of {CRASHES_MAX}",
            )

    def _describe(self, suspect: Suspect) -> str:
        mark = suspect.mark
        what = (
            f"the {Kind(mark.kind).name.lower()} of step {mark.step!r}"
            if mark.transaction
            else f"query_{mark.step.partition('/')[0]} with this request"
        )
        retry = ", or use `raytx retry`" if mark.transaction else ""
        if retry and mark.kind == Kind.PREPARE:
            retry += " if the transaction is parked"
        return (
            f"service {self._service!r} crashed or hung {suspect.crashes} times in {what}: fix "
            f"its code and deploy it{retry}"
        )

    def _save(self) -> None:
        self.save(msgspec.msgpack.encode(list(self._suspects.values())))


def crash_mark_of(command: Command) -> Mark:
    sent = command.epoch, command.attempt
    return Mark(command.transaction, command.step, command.kind, sent, command.retried_ms)


def stored_suspects(store: Store, run: str) -> dict[Key, Suspect]:
    """Load the suspects, except queries of another run and steps of expired transactions."""
    stored: list[Suspect] = []
    # If the data is damaged, only crash counts are lost, and further crashes will restore them.
    with suppress(msgspec.DecodeError):
        stored = msgspec.msgpack.decode(store.tables.meta(SUSPECTS, b"\x90"), type=list[Suspect])
    retention = store.retention
    found = {}
    kept_ms = kept_from_ms(retention.watermark_ms, retention.exempt)
    for suspect in stored:
        transaction = suspect.mark.transaction
        if transaction:
            is_current = began_ms_of(transaction) >= kept_ms or transaction in retention.exempt
        else:
            is_current = suspect.run == run
        if is_current:
            found[transaction, suspect.mark.step] = suspect
    return found
