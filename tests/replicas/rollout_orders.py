"""The customers and the bookkeeper of `rollout_shop.py`."""

import time
from collections import Counter
from contextlib import contextmanager
from itertools import count
from pathlib import Path

import psycopg

from polling import WAIT_S, until
from raytx import connect
from raytx.storage.engines import place_at
from raytx.storage.migrations.formats import data_version
from tests.steady_load import longest_gap, repeating
from tests.story_output import say

CALLERS = 6


class RolloutShop:
    """Places orders, and remembers whether each must commit."""

    def __init__(self, site, server, charges):
        self.site = site
        self.server = server
        self._charges = charges
        self.place = place_at(site.data)
        self.commits = {}
        self._numbers = count()
        self.order_file = str(charges.with_name("order.json"))
        Path(self.order_file).write_text('{"key": "x", "input": {"name": "x"}}')

    def connect(self):
        self.client = self.site.enter_context(connect(self.site.data, start=False))

    def sleepers(self, number=4):
        names = [f"sleeper-{next(self._numbers)}" for _ in range(number)]
        for name in names:
            self.client.submit("buy", {"name": name}, key=name).waiting().answer(WAIT_S)
        return names

    def wake(self, names):
        """Accept every other order, and reject the rest."""
        for at, name in enumerate(names):
            self.commits[name] = at % 2 == 0
            self.client.signal("verdict", self.commits[name], key=name).answer(WAIT_S)
            self.client.lookup(key=name).applied().answer(WAIT_S)

    def buy(self):
        self.commits[name := f"order-{next(self._numbers)}"] = True
        outcome = self.client.submit("buy", {"name": name}, key=name).outcome(WAIT_S)
        assert outcome.committed, outcome

    @contextmanager
    def under_load(self, step):
        with repeating(self.buy, CALLERS) as orders_s:
            time.sleep(2)
            yield
            self.buy()
            time.sleep(2)
        found = data_version(self.place).describe()
        pause_s = longest_gap(orders_s)
        say(f"{step}: {len(orders_s)} orders, longest pause {pause_s:.1f} s; {found}")

    def check_books(self, *, other_entries=()):
        ended = {name: self.client.lookup(key=name).applied() for name in self.commits}
        assert {name: one.answer(WAIT_S).committed for name, one in ended.items()} == self.commits
        sold = [name for name, commits in self.commits.items() if commits]
        due = [*other_entries, *((name, "sold") for name in sold)]
        due += [(name, "reserved") for name in self.commits]
        due += [(name, "released") for name in self.commits.keys() - sold]
        until(self._entries, Counter(due))
        until(lambda: self._calls("captured"), Counter(sold))
        until(lambda: self._calls("voided"), Counter(self.commits.keys() - sold))
        assert self._calls("authorized") == Counter(self.commits.keys())
        assert self.client.query("sales", "sold").answer() == len(sold)
        until(self.prepared, 0)
        say(f"{len(sold)} orders have committed once, and {len(ended) - len(sold)} were rejected")

    def prepared(self):
        return self.server.sql("SELECT count(*) FROM pg_prepared_xacts")

    def _entries(self):
        with psycopg.connect(self.server.url) as db:
            return Counter(db.execute("TABLE entries"))

    def _calls(self, what):
        return Counter(path.name.split()[0] for path in self._charges.glob(f"*.{what}"))
