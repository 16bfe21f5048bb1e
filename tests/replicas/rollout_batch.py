"""A batch of `rollout_shop.py`, whose children take turns with each other and with callers."""

from collections import Counter
from itertools import count

from polling import WAIT_S, until
from tests.story_output import say

CHILDREN_PER_QUEUE = 30
# A sleeper holds the turn of this queue, so its children are open at any takeover.
HELD_QUEUE = "held"
BUSY_QUEUE = "busy"


class RolloutBatch:
    """Adds its orders to those that the shop's bookkeeper expects."""

    def __init__(self, shop):
        self._shop = shop
        self._client = shop.client
        self._queues = {}
        self._numbers = count()
        self._children = [
            self._order("child", queue)
            for _ in range(CHILDREN_PER_QUEUE)
            for queue in (HELD_QUEUE, BUSY_QUEUE)
        ]

    def hold_a_turn(self):
        """Return the name of a sleeper that holds the turn of `HELD_QUEUE`."""
        order = self._order("sleeper", HELD_QUEUE)
        self._client.submit("buy_in_turn", order, key=order["name"]).waiting().answer(WAIT_S)
        return order["name"]

    def start(self):
        batch = self._client.submit("buy_all", {"orders": self._children})
        assert batch.applied().answer(WAIT_S).committed
        until(lambda: self._progress().committed > 0)

    def buy(self):
        order = self._order("caller", BUSY_QUEUE)
        outcome = self._client.submit("buy_in_turn", order, key=order["name"]).outcome(WAIT_S)
        assert outcome.committed, outcome

    def check_that_it_is_open(self, moment):
        progress = self._progress()
        say(f"{moment}: {progress.committed} children have committed, and {progress.open} are open")
        assert progress.open >= CHILDREN_PER_QUEUE
        assert progress.parked == 0

    def finish(self):
        """Wait for the batch, and return the entries that its queues and its report must have."""
        until(lambda: self._progress().open, 0)
        lengths = Counter(self._queues.values())
        say(f"turns by queue: {dict(lengths)}")
        numbers = [(queue, str(number)) for queue in lengths for number in range(lengths[queue])]
        return [*numbers, ("report", f"{len(self._children)} committed")]

    def _order(self, kind, queue):
        name = f"{kind}-{queue}-{next(self._numbers)}"
        self._queues[name] = queue
        self._shop.commits[name] = True
        return {"name": name, "queue": queue}

    def _progress(self):
        return self._client.batch("report").answer(WAIT_S)
