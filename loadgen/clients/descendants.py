"""Find the transactions that the orders of a run have started, directly or through others."""

from collections.abc import Iterator

from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.wire.messages import Parent
from raytx.wire.records import Begun


class Descendants:
    """Reads each record after the sequence `after` once. The orders' keys begin with `run`."""

    def __init__(self, run: str, after: int = 0) -> None:
        self._run = run
        self._sequence = after
        self._family = set[str]()

    def read_new(self, log: LogReader) -> Iterator[Begun]:
        for stored in log.records_after(self._sequence):
            self._sequence = stored.sequence
            begun = stored.record
            if not isinstance(begun, Begun):
                continue
            if isinstance(begun.origin, Parent) and begun.origin.transaction in self._family:
                self._family.add(begun.transaction)
                yield begun
            elif begun.is_flow and begun.key.startswith(self._run):
                self._family.add(begun.transaction)
