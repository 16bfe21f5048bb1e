"""Refuses a service whose store has open steps from when it was another kind of service."""

from raytx.actors.runtime.rounds.unsynced import is_lost
from raytx.actors.runtime.steps.ledger import Key, Retention
from raytx.actors.runtime.stored_state.store import Store, decode_lock
from raytx.errors import DefiniteError, ErrorCode
from raytx.wire.log_messages import RedoReply


def locked_steps(store: Store) -> list[Key]:
    return [(lock.row.transaction, lock.row.step) for lock in store.lock_rows()]


def unapplied_steps(store: Store, redo: RedoReply) -> list[Key]:
    """Return those of the log's votes that only a serializable service could redo."""
    rows = (decode_lock(commit.rows[-1]).row for commit in redo.votes)
    keys = [(row.transaction, row.step) for row in rows]
    applied = store.load(keys)
    listed_under = Retention(redo.watermark_ms, frozenset(redo.exempt))
    return [
        key for key in keys if key not in applied and is_lost(key[0], store.retention, listed_under)
    ]


def refuse_other_kind(service: str, held: list[Key], was: str, now: str) -> None:
    """Raise E_SERVICE_DEFINITION if any step is `held`."""
    if held:
        transaction, step = held[0]
        raise DefiniteError(
            ErrorCode.SERVICE_DEFINITION,
            f"service {service!r} is now a {now}, but step {step!r} of "
            f"transaction {transaction} is still open from when it was a {was}: deploy the "
            f"service as a {was} again, pause it, wait until its open steps have ended, and "
            f"then make it a {now}",
        )
