"""Flows that keep holds through a wait cannot end their deadlock by giving up later holds."""

from itertools import pairwise

import pytest

from simulation.held_shop import CHARGE, held_shop, sleep_ms, write


@pytest.mark.parametrize("flow", ["start", "follow"])
@pytest.mark.parametrize("ring", ["aba", "abca"])
def test_one_flow_aborts_instead_of_all_taking_turns(ring, flow, shards):
    with held_shop(shards) as shop:
        keys = [
            shop.order(
                [
                    write(own),
                    sleep_ms(1_000),
                    CHARGE,
                    write("FEES", at="right"),
                    CHARGE,
                    write(other),
                ],
                flow,
                then_ms=0,
            )
            for own, other in pairwise(ring)
        ]
        shop.run_for(10_000)
        assert sorted(map(shop.end, keys)) == [*["COMMITTED"] * (len(keys) - 1), "E_HELD"]
        shop.finish()
