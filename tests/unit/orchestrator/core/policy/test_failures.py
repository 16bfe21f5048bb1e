"""A quarantined transaction that has slept is parked, unless it is cancelled before it resumes."""

import pytest
from msgspec.structs import replace

from raytx.wire.records import WHOLE_TRANSACTION, Parked
from unit.orchestrator.core.coordinator_bench import (
    CALLER,
    NOW_MS,
    CoreBench,
    codes,
    stored_transaction,
)


@pytest.mark.parametrize(
    ("is_cancelled", "record"),
    [(False, ("Parked", "E_QUARANTINED")), (True, ("Decided", "E_CANCELLED"))],
)
def test_a_cancel_comes_before_the_quarantine(is_cancelled, record):
    stored = stored_transaction(2, woken_ms=950)
    transaction = stored.begun.transaction
    mark = Parked.park(transaction, WHOLE_TRANSACTION, 960, code="E_QUARANTINED", message="")
    # The first transaction uses up this interval's chunk, so the second one stays queued.
    bench = CoreBench(adopted=[stored_transaction(1)])
    bench.core.take_partitions({5: 2}, [replace(stored, parked=[mark])], NOW_MS)
    if is_cancelled:
        bench.core.cancel(CALLER, "", transaction, NOW_MS)
    assert codes(bench.tick(100)) == [record]
