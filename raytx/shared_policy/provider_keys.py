"""How long a call may be repeated, given that its provider forgets idempotency keys.

A repeat under a forgotten key is a new request to the provider. Once its `keys_kept_ms` is nearly
over, a service therefore refuses the repeat with E_KEY_FORGOTTEN, and the shard parks the step.
Queries and `repeatable` handlers are exempt. So is a rollback without its prepare's result, because
it must look before it acts. Before a flow's decision, no rollback is parked. It waits instead, and
the log records that wait; see `rollback_waits`.

Only an operator's *statement* that the provider has no record of the call starts the time again. It
names the step and the *attempt* that the operator has looked up. Each statement begins a new
attempt, so one that arrives twice, or comes from an old page, covers nothing. A statement without a
step is about the steps of a decided transaction that a loss of commits has parked.

A statement counts only for an attempt that has *ended*. An unanswered call ends `call_ms_max` after
it began, and once its thread has ended. Until then its step is parked with E_CALL_UNDER_WAY, which
admits no statement and no resolve. The log changes the code to that in the write that stores a
statement, so no reader sees E_KEY_FORGOTTEN beside the number of an attempt that has not ended.

The time begins with the first call that may have reached the provider. A service stores a
`CallNote` before that call, and withdraws it if the call provably never left. A prepare usually
needs no note, because it has its row in the ledger. The times are in Unix ms.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from msgspec.structs import replace

from raytx.errors import ErrorCode
from raytx.wire.messages import ActKind, Command, Kind
from raytx.wire.records import Act, Parked, Resolved

# A repeat needs time to reach the provider, whose clock may also be ahead.
CALL_MARGIN_MS: Final = 15 * 60_000
# An operator needs time to follow advice.
ADVICE_MARGIN_MS: Final = 3_600_000
# An operator can make a statement about a step that is parked with one of these.
LOOKED_UP_CODES: Final = (ErrorCode.KEY_FORGOTTEN, ErrorCode.FAILOVER)
SENT_AGAIN: Final = "the call is sent again, because an operator has found no record of it"
REPEATABLE_REMEDY: Final = (
    "If a repeat of the handler is harmless, unlike the refund of an amount, mark it with "
    "`@raytx.repeatable` and deploy"
)
# A service does not know the attempt that the command must name, so it cannot print that itself.
ROLLBACK_REMEDY: Final = (
    f"{REPEATABLE_REMEDY}. `raytx status` has a command for all of the service's stopped rollbacks"
)


class CallNote(NamedTuple):
    """When a step's call of this `noted_kind` first left; `called_ms` is 0 if none has."""

    kind: int
    called_ms: int
    noted_ms: int


def noted_kind(kind: Kind) -> int:
    """A store has late rollbacks in the same table as the notes, under `Kind.ROLLBACK` itself."""
    return -kind if kind is Kind.ROLLBACK else int(kind)


def note_of_call(command: Command, kind: Kind, wall_ms: int, *, has_left: bool) -> CallNote:
    """Make a note that is newer than all that the command knows, even if the clocks differ."""
    at_ms = max(wall_ms, command.call.looked_up_ms, command.call.notes_since_ms)
    return CallNote(noted_kind(kind), at_ms if has_left else 0, at_ms)


def first_call_ms(command: Command, asked_ms: int, note: CallNote | None) -> int:
    """Return how early the provider may have seen a call's key; 0 if it cannot know the key.

    `asked_ms` is when the ledger noted an earlier call of this prepare, or 0.
    """
    if note is not None and note.noted_ms >= command.call.notes_since_ms:
        first_ms = note.called_ms
    elif 0 < command.call.decided_ms < command.call.notes_since_ms and not asked_ms:
        first_ms = command.call.decided_ms
    else:
        first_ms = asked_ms
    if command.call.lost_call_ms:
        return min(command.call.lost_call_ms, first_ms or command.call.lost_call_ms)
    return first_ms if first_ms >= command.call.looked_up_ms else 0


def current_attempt(acts: Iterable[Act], step: str = "") -> int:
    """Return the attempt that a statement must name. Without a step, count those of all steps.

    An answer about a loss counts too, because the same command gives it, and it may cause a call.
    """
    retries = (act for act in acts if act.kind is ActKind.RETRY)
    statements = (act for act in retries if act.attempt or act.served is not None)
    return 1 + sum(not step or act.step in ("", step) for act in statements)


def is_outdated(act: Act | Resolved, earlier: Iterable[Act]) -> bool:
    """Whether an action makes a statement about an attempt that is no longer the latest."""
    return act.attempt not in (0, current_attempt(earlier, act.step))


def after_statement(act: Act, records: Iterable[Parked]) -> list[Parked]:
    """Return the records that replace those of the calls that an action has sent again."""
    if act.kind is not ActKind.RETRY or not act.attempt:
        return []
    return [_sent_again(record, act.at_ms) for record in records if _is_about(act, record)]


def _is_about(statement: Act, record: Parked) -> bool:
    if not statement.step:
        return record.code == ErrorCode.FAILOVER and bool(record.step)
    is_forgotten = record.is_wait or record.code == ErrorCode.KEY_FORGOTTEN
    return is_forgotten and statement.step == (record.step or record.failed_step)


def _sent_again(record: Parked, at_ms: int) -> Parked:
    if record.is_wait:
        return Parked.end_wait(record.transaction, record.step, at_ms)
    return replace(record, code=ErrorCode.CALL_UNDER_WAY.value, message=SENT_AGAIN, at_ms=at_ms)


def may_repeat(age_ms: int, keys_kept_ms: int) -> bool:
    return max(age_ms, 0) < _repeated_ms(keys_kept_ms)


def last_call_ms(command: Command, first_ms: int, keys_kept_ms: int) -> int:
    """Return how late a call may have begun. Those before `notes_since_ms` obeyed no limit."""
    return max(first_ms + _repeated_ms(keys_kept_ms), command.call.notes_since_ms)


def _repeated_ms(keys_kept_ms: int) -> int:
    return keys_kept_ms - min(CALL_MARGIN_MS, keys_kept_ms // 10)


def trusted_ms(keys_kept_ms: int) -> int:
    """Return the age up to which an operator is advised to repeat a call that was served."""
    return keys_kept_ms - min(ADVICE_MARGIN_MS, keys_kept_ms // 4)
