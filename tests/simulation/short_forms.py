"""The short forms of tests that try all combinations of their parameters, or all single faults."""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from itertools import islice, product
from unittest.mock import patch

from raytx.testing.simulation.sweeps.crash_sweep import Sweep, Trial
from samples import sample

# This number is odd, so that it misses none of the four faults that each message can have.
FAULT_STRIDE = sample(11, long=1)


def combinations(*lists: Sequence[object]) -> list[tuple[object, ...]]:
    """Combine the lists so that each value occurs. The long form has all combinations."""
    count = max(map(len, lists))
    few = [tuple(values[number % len(values)] for values in lists) for number in range(count)]
    return sample(few, long=list(product(*lists)))


def sampled_faults() -> AbstractContextManager[object]:
    """Let sweeps follow all their paths, but try only one single fault in `FAULT_STRIDE`."""
    single_faults = Sweep.single_faults

    def some_faults(sweep: Sweep) -> Iterator[tuple[str, Trial]]:
        return islice(single_faults(sweep), 0, None, FAULT_STRIDE)

    return patch.object(Sweep, "single_faults", some_faults)
