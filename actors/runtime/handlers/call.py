"""The `Call` that a provider's handlers receive."""

from __future__ import annotations

from dataclasses import dataclass
from secrets import token_hex

from raytx.wire.messages import Command, Kind
from raytx.wire.step_names import StepKind


@dataclass(frozen=True, slots=True)
class Call:
    """The identifiers of one call to a provider, which the provider's handlers receive.

    `reference` has the form `ORDER-STEP`. ORDER has 32 characters, and stays the same if a restore
    or failover makes the transaction begin again, so it is not the transaction's id.
    `idempotency_key` is `reference` followed by the kind of call.

    A rollback whose `result` is None gets a new `idempotency_key` each time, because the prepare
    may reach the provider late, so the provider must execute the rollback again. If that rollback
    reads `reference`, it is also repeated for ten minutes after its step has finished. Printing or
    copying the whole `Call` is no such read.

    Attributes:
        reference: identifies the step, and is the same in its prepare, commit and rollback. Store
            it at the provider, so that a rollback can find the charge.
        idempotency_key: the key by which the provider recognises a repeated call. Do not truncate
            it. Prepare, commit, rollback and perform each have their own key, which stays the same
            across retries. The exception is a rollback after a prepare that never answered, which
            gets a new key on each call.
        attempt: the attempt number, from 1. Counting starts again when a shard restarts, so attempt
            1 may not be the first call.
        transaction: the transaction's id. Never build a provider's idempotency key from it, because
            a transaction gets a new id if it begins again after a restore.
        step: the step's name.
    """

    reference: str
    idempotency_key: str
    attempt: int
    transaction: str
    step: str

    @classmethod
    def of(cls, command: Command, *, undoes_unknown: bool = False) -> Call:
        """Build the `Call` for a message.

        `undoes_unknown` marks the rollback of a prepare whose result is unknown.
        """
        key = f"{command.identity or command.transaction}-{command.step}"
        again = f"-{token_hex(4)}" if undoes_unknown else ""
        kind = Kind.PERFORM if command.step_kind is StepKind.PIVOT else command.kind
        return cls(
            key,
            f"{key}-{kind.name.lower()}{again}",
            # Replies to the service's own inquiries have attempt 0.
            max(1, command.attempt),
            command.transaction,
            command.step,
        )
