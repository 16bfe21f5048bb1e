"""Each branch of a `gather` has its own time limit, but a loop of gathers does not escape it."""

from typing import override

import pytest

from raytx.app_code.time_limit import TimeLimit
from raytx.definitions.asked import Asked
from raytx.definitions.tx import Tx


class Stopwatch(TimeLimit):
    used = 0

    @override
    def renew(self) -> None:
        self.used = 0

    async def work(self) -> int:
        self.used += 1
        return self.used


def test_only_the_first_gather_without_a_step_renews_the_limit():
    limit = Stopwatch()
    used = []
    asked = Asked({}, {}, {}, "key", limit)
    asked.is_running = True
    for _ in range(3):
        with pytest.raises(StopIteration) as stop:
            Tx("id", asked).gather(limit.work(), limit.work()).send(None)
        used += stop.value.value
    assert used == [1, 1, 1, 2, 3, 4]
