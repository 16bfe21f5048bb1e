"""What is known about a run of a transaction that a failover or restore may have lost."""

from collections.abc import Collection, Iterable

import msgspec

from raytx.orchestrator.core.policy.loss_rules import Evidence, served_step
from raytx.orchestrator.core.policy.lost_requests import needs_finding
from raytx.orchestrator.core.policy.served_steps import OPEN_END, fits, fitting_steps, rivals_of
from raytx.orchestrator.core.state.states import RunState
from raytx.wire.records import RecordedCalls, StoredTransaction


class LostRun(msgspec.Struct, eq=False, gc=False):
    """The defaults are those of a transaction that no loss concerns."""

    # If true, external systems may have acted on a decision that the log has lost, so only an
    # operator may abort the transaction. An abort from any other source stays in `deciding` without
    # being sent to the log, and the transaction is parked.
    is_in_doubt: bool = False
    # While that is so: the operator's list of served steps, the names in it, and the steps that
    # were logged before the current retry.
    finding: tuple[str, ...] = ()
    served: tuple[str, ...] = ()
    earlier_steps: frozenset[str] = frozenset()
    # See `Act.recorded`.
    recorded: RecordedCalls = ()
    # See `StoredTransaction.loss_ms` and `lost_run_ms`.
    loss_ms: int = 0
    run_ms: int = 0
    # The services whose databases answer the transaction's steps from the receipt of the lost run.
    replaying: frozenset[str] = frozenset()
    # Whether the operator's latest action said that no provider has served the order.
    may_call_again: bool = False
    # See `lost_requests.needs_finding`.
    needs_finding: bool = False
    # Whether the proposed abort has yet to be checked, because it waits for a stage.
    is_abort_postponed: bool = False
    # For pivots: whether the databases have shown that no other transaction was this order, and
    # how early the lost run may have made the current call.
    has_no_receipt: bool = False
    earliest_call_ms: int = 0

    def restore(self, stored: StoredTransaction, *, is_in_doubt: bool) -> None:
        self.note_served(stored.served or (), stored.recorded)
        self.is_in_doubt = is_in_doubt
        self.loss_ms = stored.loss_ms
        self.run_ms = stored.lost_run_ms
        self.needs_finding = needs_finding(stored)

    def note_served(self, finding: tuple[str, ...], recorded: RecordedCalls = ()) -> None:
        """Take an operator's word on what providers served in the lost run."""
        self.is_in_doubt = bool(finding)
        self.finding = finding
        self.recorded = recorded or self.recorded
        self.served = tuple(map(served_step, finding))
        self.needs_finding = False

    def match_open_entries(
        self, asked: Collection[str], answered: Collection[str], operations: Collection[str]
    ) -> list[str]:
        """Name the served steps anew, and return any that fit one entry; see `served_steps`."""
        names = [served_step(entry) for entry in self.finding]
        matches = fitting_steps(self.open_texts, asked, answered)
        closed = (name for name in names if not name.endswith(OPEN_END))
        self.served = (*closed, *(one for text, own in matches.items() for one in own or [text]))
        rivals = (rivals_of(text, own, operations) for text, own in matches.items())
        return next(filter(None, rivals), [])

    @property
    def open_texts(self) -> list[str]:
        names = map(served_step, self.finding)
        return [name.removesuffix(OPEN_END) for name in names if name.endswith(OPEN_END)]

    def has_unpaid_record(self, service: str, step: str) -> bool:
        """Whether an export shows that the lost run has sent a step that was not served."""
        paid = {*self.served, *self.open_texts}
        texts = (text for name, text in self.recorded if name == service and text not in paid)
        return any(fits(step, text) for text in texts)

    def note_earlier_steps(self, steps: Iterable[str]) -> None:
        if self.is_in_doubt:
            self.earlier_steps = frozenset(steps)

    def called_ms(self, step: str, lost_since_ms: int) -> int:
        """Return how early the lost run may have made a step's call; 0 if it was not served."""
        may_be_served = step in self.served if self.served else self.is_in_doubt
        return (self.earliest_call_ms or self.run_ms or lost_since_ms) if may_be_served else 0

    def evidence(self, run_state: RunState) -> Evidence:
        if not self.is_in_doubt:
            return Evidence.CLEAR
        if self.served:
            return Evidence.SERVED
        return Evidence.UNCHECKED if run_state is RunState.PARKED else Evidence.RETRIED

    def has_parked(self, run_state: RunState) -> bool:
        """Whether the transaction waits for an operator to check its lost run."""
        return self.is_in_doubt and run_state is RunState.PARKED

    @property
    def may_replay(self) -> bool:
        """Whether a direct step may take its answer from the barrier of the lost run."""
        return self.is_in_doubt or self.may_call_again
