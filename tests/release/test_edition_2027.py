"""Edition 2027 is frozen: it refuses the same hazards, and accepts the same programs, for good.

The tests of each hazard show what it refuses. A later release must not edit this file.
"""

from contextlib import suppress
from datetime import timedelta

import httpx2
import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from databases.banks import Bank
from raytx import StepError
from raytx.lending.hazards import HazardRules
from release.envelopes import banks_server
from web_services.web_banks import WebBanksRig

REFUSED = """caught_mistake returned_refusal unread_refusal unstored_change ignored_setting
outside_write dropped_write stale_read late_lock ended_setting skipped_middleware idempotency_key
caught_redirect old_middleware"""
ONLY_NAMED = "write_in_get unused_database missed_work"
ADD = sa.text("UPDATE accounts SET balance = balance + 1 WHERE id = 0")


class OrmBank(Bank):
    def transact_untidy(self, db: Session, request: int) -> None:
        """None of this loses a write that the code has meant to keep."""
        db.execute(sa.text("SET LOCAL work_mem = 999"))
        db.commit()
        with self.engine.begin() as own:
            own.execute(ADD)
        with Session(self.engine) as closed:
            closed.execute(ADD)
        self.left = Session(self.engine)
        self.left.execute(sa.text("TABLE accounts FOR UPDATE"))
        with self.reports.connect() as other:
            other.execute(sa.text("SELECT count(*) FROM accounts"))


def untidy_requests(web):
    web.get("/touch", headers={"Idempotency-Key": "only a read"})
    with suppress(httpx2.HTTPStatusError):
        web.post("/status/409")
    web.post("/accounts/0", json={"amount": 1})
    web.post("/ping")


async def untidy(tx):
    with suppress(StepError):
        await tx.step("cards.charge", "bad", timeout=timedelta(seconds=30))
    await tx.step("east.call", "untidy")
    await tx.step("west.untidy", 0)


@pytest.fixture
def rig(postgres_installed, tmp_path):
    with banks_server() as server, WebBanksRig(server, tmp_path / "data") as banks:
        yield banks


def test_it_refuses_the_same_names():
    assert HazardRules.of(2027, []).refused == set(REFUSED.split())
    names = {*REFUSED.split(), *ONLY_NAMED.split()}
    assert HazardRules.of(2027, names).allowed == names


def test_it_accepts_the_same_programs(rig):
    @rig.site.plain.get("/touch")
    def touch():
        with rig.site.engine.begin() as db:
            return str(db.execute(ADD).rowcount)

    rig.site.plain.post("/ping")(lambda: "pong")
    url = rig.urls[1].replace("postgresql:", "postgresql+psycopg:")
    engines = {name: sa.create_engine(url, poolclass=sa.NullPool) for name in ("engine", "reports")}
    rig.west = type("West", (OrmBank,), engines)("west", rig.urls[1])
    rig.east.stays_open, rig.east.scripts["untidy"] = True, untidy_requests
    rig.app_options, before = {"edition": 2027}, rig.balances()
    assert (outcome := rig.run(untidy)).committed, outcome
    assert rig.balances() == [balance + 1 for balance in before]
