"""Started transfers among a few accounts all commit on two real shards, despite kills."""

import random
import signal
from collections import Counter
from pathlib import Path

import pytest

from integration.shop import running
from integration.transfers_app import Transfer, app
from polling import WAIT_S, until
from raytx import Settings, TransactionQuery
from raytx.admin.audit.auditor import audit
from samples import sample
from signals import send_signal

APP = "integration.transfers_app:app"
TRANSFERS = sample(150, long=500)
# The short form kills each of the five actors once.
KILL_EVERY = sample(30, long=50)
ACCOUNTS = [f"account {number}" for number in range(10)]


@pytest.mark.needs_ray
def test_all_commit_without_an_operator_and_the_money_adds_up(head: None, tmp_path: Path) -> None:
    draw = random.Random(0)
    due = Counter[str]()
    with running(tmp_path, APP, Settings(shards=2)) as client:

        def pids() -> list[int]:
            found = client.deployment.statuses()
            is_serving = all(one["state"] == "serving" for one in found)
            return [one["pid"] for one in found] if is_serving else []

        starts = []
        for number in range(TRANSFERS):
            (payer, payee) = draw.sample(ACCOUNTS, 2)
            amount = draw.randint(1, 999)
            due.update({payer: -amount, payee: amount})
            transfer = Transfer(payer=payer, payee=payee, amount=amount)
            starts.append(client.start("send", transfer, key=str(number)))
        for start in starts:
            start.answer(WAIT_S)
        assert client.transactions(TransactionQuery(state="open", limit=1)).answer(WAIT_S)
        for number in range(TRANSFERS):
            if number % KILL_EVERY == 0:
                actors = until(pids)
                send_signal(actors[number // KILL_EVERY % len(actors)], signal.SIGKILL)
            outcome = client.lookup(key=str(number)).applied().answer(600)
            assert outcome.committed, outcome
        assert {one: client.query("balances", "balance", one).answer() for one in due} == due
        assert audit(tmp_path, app).to_json()["ok"]
