"""Copies the decisions of a database that commits last into the log in the order of their seals.

That database frees a row at its COMMIT, before the log has the decision. A second flow can then
change the row, commit, and be answered first, because replies overtake each other. But its seal is
always sent later than that of the first flow. So in this order the change feed lists the changes to
one row as they happened.
"""

from raytx.orchestrator.core.core_call import CoreCall
from raytx.orchestrator.core.state.states import Phase
from raytx.orchestrator.core.state.step_progress import StepProgress
from raytx.orchestrator.core.state.transaction import Transaction


class SealOrder:
    def __init__(self, call: CoreCall) -> None:
        self._call = call
        # For each database, the flows whose decisions have not gone to the log, oldest seal first.
        self._sealing: dict[str, dict[Transaction, StepProgress]] = {}

    def add(self, txn: Transaction, seal: StepProgress) -> None:
        self._sealing.setdefault(seal.step.service, {})[txn] = seal

    def on_committed(self, seal: StepProgress) -> None:
        self._append_due(self._sealing.get(seal.step.service, {}))

    def remove(self, txn: Transaction) -> None:
        """Stop waiting for a flow whose decision this shard will not copy."""
        for sealing in self._sealing.values():
            if sealing.pop(txn, None) is not None:
                self._append_due(sealing)

    def _append_due(self, sealing: dict[Transaction, StepProgress]) -> None:
        while sealing:
            txn, seal = next(iter(sealing.items()))
            if seal.phase is not Phase.YES:
                return
            del sealing[txn]
            assert txn.deciding is not None
            self._call.append(txn.deciding)
