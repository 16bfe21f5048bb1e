"""Operators and callers learn which service is failing, and why."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from psycopg.errors import LockNotAvailable

from databases.banks import BanksRig, sql
from polling import WAIT_S, until
from raytx.testing.postgres_server import PostgresServer
from web_services.web_banks import BAD_GATEWAY, WebBanksRig

PURCHASE = "UPDATE accounts SET balance = balance - 1 WHERE id = 0"


async def checkout(tx):
    await tx.step("cards.charge", str(await tx.step("east.add", (0, -1))))
    await tx.step("west.add", (0, 1))


@pytest.mark.parametrize("frees_rows", [False, True])
def test_an_outage_is_named_and_rows_are_freed_if_the_service_says_so(rig, ops, frees_rows):
    def status():
        return str(ops.command("status"))

    faults = rig.sites[1].faults
    rig.east.frees_rows_in_outages = frees_rows
    faults += [lambda _: BAD_GATEWAY] * 1_000
    handle = rig.submit(checkout)
    until(lambda: "undecided transactions failing at west" in status())
    transaction = rig.site.envelopes[0]["prepare"]["receipt"][2]
    assert "answered 502" in ops.command("show", transaction)["failing"][0]["message"]
    assert "answered 502" in ops.console(f"/transactions/{transaction}")
    with ThreadPoolExecutor() as pool:
        ordinary = pool.submit(sql, rig.urls[0], PURCHASE)
        until(ordinary.done if frees_rows else lambda: "frees_rows_in_outages = True" in status())
        faults[:] = [lambda deliver: deliver()] * 10
    assert handle.applied().answer(WAIT_S).committed
    charges = [call for call in rig.cards.calls if call.startswith("prepare")]
    assert rig.balances() == [98, 101]
    assert len(charges) == 1 + frees_rows


def test_an_ordinary_request_never_replaces_a_charge_that_rests_on_a_read(rig):
    async def priced(tx):
        await tx.step("cards.charge", str(await tx.step("east.read", 0)))
        balances.append(await tx.step("east.add", (0, -1)))
        await tx.step("west.add", (0, 1))

    balances = []
    faults = rig.sites[1].faults
    faults += [lambda _: BAD_GATEWAY] * 1_000
    handle = rig.submit(priced)
    until(lambda: balances)
    with pytest.raises(LockNotAvailable):
        sql(rig.urls[0], f"SET lock_timeout = '4s'; {PURCHASE}")
    faults[:] = [lambda deliver: deliver()] * 10
    assert handle.applied().answer(WAIT_S).committed
    assert sum(call.startswith("prepare") for call in rig.cards.calls) == 1


@pytest.mark.parametrize("kind", [BanksRig, WebBanksRig])
def test_a_lack_of_prepared_slots_is_named(postgres_installed, tmp_path, kind):
    with PostgresServer(max_prepared_transactions="1", fsync="off") as server:
        sql(server.url, "CREATE ROLE finisher LOGIN; CREATE ROLE app LOGIN IN ROLE finisher")
        with kind(server, tmp_path / "data") as rig:
            outcome = rig.run(checkout, deadline_ms=5_000)
    assert "raise PostgreSQL's max_prepared_transactions" in outcome.message
