"""Transfers cross PostgreSQL and MySQL on Ray, while raytx's processes and both servers are killed.

`RAYTX_TRANSFERS=1000 pytest -s tests/databases/commits/test_mixed_banks.py` is a long run.
"""

from collections import Counter

import pytest

from databases.bank_runs import TRANSFERS, BankRun, kill
from raytx import connect

VICTIMS = ("mysql", "service-mysql", "shard-0", "postgres", "worker", "log", "service-postgres")


@pytest.mark.needs_ray
def test_the_books_are_exact_and_nothing_stays_prepared(
    new_mysql, postgres_installed, tmp_path, monkeypatch
):
    def crash(name):
        if name not in banks.servers:
            kill(client, name)
            return
        banks.wait_for_a_vote(name)
        banks.servers[name].stop()
        banks.servers[name].start()
        votes_in_crashes[name] += len(banks.votes(name))

    data = tmp_path / "data"
    victims = VICTIMS * max(TRANSFERS // 500, 1)
    votes_in_crashes = Counter()
    with BankRun(new_mysql, tmp_path, monkeypatch) as banks:
        banks.callback(banks.raytx, data, "down")
        banks.raytx(data, "up", "--app", "mixed_banks:app", "--no-dashboard")
        with connect(data, start=False) as client:
            banks.transfer_during(client, victims, crash)
        banks.check(data, victims, votes_in_crashes)
