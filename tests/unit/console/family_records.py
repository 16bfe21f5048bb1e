"""Builds the log records of transactions that start one another, and run subflows."""

from raytx.wire.ids import make_id
from raytx.wire.messages import Parent, SubflowCall
from raytx.wire.records import Decided, Decision, Ended, FlowEnd, LoggedStep, Staged, encode
from raytx.wire.sends import StartStep
from raytx.wire.step_names import OWN_SERVICE
from unit.console.site import BEGAN_MS
from unit.console.started_records import INPUT, flow


class FamilyRecords:
    """Begins with the transaction "root". The methods take keys."""

    def __init__(self):
        self.records = []
        self.ids = {}
        self._begin("root")

    def commit(self, parent, *started):
        txn = self.ids[parent]
        requests = (encode(StartStep(key, "checkout", INPUT)) for key in started)
        steps = [
            LoggedStep(f"start.{n}", OWN_SERVICE, "start", request=one)
            for n, one in enumerate(requests)
        ]
        self.records.append(
            Decided(txn, Decision.COMMIT, BEGAN_MS, commits=[], flow=FlowEnd(performs=steps))
        )
        for key, step in zip(started, steps, strict=True):
            self._begin(key, origin=Parent(txn, step.name))
        self.records.append(Ended(txn, BEGAN_MS))

    def abort(self, key):
        txn = self.ids[key]
        self.records += [Decided(txn, Decision.ABORT, BEGAN_MS, "NO"), Ended(txn, BEGAN_MS)]

    def run_subflow(self, parent, *tries):
        txn = self.ids[parent]
        self.records.append(
            Staged(
                txn,
                number=0,
                at_ms=BEGAN_MS,
                answers=[],
                steps=[LoggedStep("mark", "mark", "mark")],
            )
        )
        for number, key in enumerate(tries, 1):
            self._begin(key, called_by=SubflowCall(txn, "mark", is_undo=False, number=number))

    def _begin(self, key, **fields):
        txn = make_id(BEGAN_MS, 7, 1, len(self.records) + 1)
        self.ids.setdefault(key, txn)
        self.records.append(flow(txn, key, **fields))
