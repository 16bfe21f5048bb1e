"""A service finds its database, or the start says what is wrong and creates nothing."""

import psycopg
import pytest

from databases.banks import Bank, Script, sql, transfer
from polling import WAIT_S
from postgres_storage.pgbouncer import pgbouncer
from raytx import App, DefiniteError, Saga, Step
from raytx.testing import ServiceBench


def test_the_url_comes_from_the_environment_or_a_function(rig, monkeypatch):
    monkeypatch.setenv("RAYTX_EAST_URL", rig.urls[0])
    rig.east = Bank("east", None)
    rig.west = type("West", (Bank,), {"url": lambda: rig.urls[1]})("west", None)
    assert rig.run(transfer, 1).value == [101, 99]


@pytest.mark.parametrize(
    ("url", "words"),
    [
        (None, "set RAYTX_EAST_URL"),
        ("", "set its `url`"),
        ("mysql://shop:hunter2@/shop", "must have the form"),
        ("postgresql://shop:hun/ter2@/shop", "%2F"),
        (lambda: int("hunter2"), "raised ValueError"),
        ("postgresql://postgres:hunter2@/missing?host={host}", '"missing" does not exist'),
    ],
)
def test_a_bad_url_is_refused_without_showing_its_password(rig, url, words):
    rig.east.url = url.format(host=rig.server.directory) if isinstance(url, str) else url
    with pytest.raises(DefiniteError, match=words) as raised:
        rig.run(transfer, 1)
    assert "ter2" not in str(raised.value)
    assert not list(rig.data.rglob("*.db"))


def test_a_server_without_prepared_transactions_is_refused(rig, postgres):
    rig.west.url = postgres.url
    with pytest.raises(DefiniteError, match="max_prepared_transactions = 0: set it to at least 16"):
        rig.run(transfer, 1)
    assert sql(rig.urls[0], "SELECT to_regclass('raytx_receipts')") is None


def test_an_ordinary_role_needs_only_its_tables_and_the_receipts(rig):
    sql(rig.urls[0], "CREATE ROLE clerk LOGIN; GRANT ALL ON accounts TO clerk")
    sql(rig.urls[0], "REVOKE CREATE ON SCHEMA public FROM public")
    rig.east.url = rig.urls[0].replace("//postgres@", "//clerk@")
    with pytest.raises(DefiniteError, match="Grant the role CREATE"):
        rig.run(transfer, 1)
    sql(rig.urls[0], "GRANT CREATE ON SCHEMA public TO clerk")
    assert rig.run(transfer, 1).value == [101, 99]


def test_a_pooler_in_transaction_mode_works_and_keeps_its_sessions_unchanged(rig):
    async def escape(tx):
        await tx.step("east.run", ["ROLLBACK", "UPDATE accounts SET balance = 0"])

    with pgbouncer(rig.server, rig.urls[0], pool_mode="transaction") as rig.east.url:
        handles = [rig.submit(transfer, 1, n % 2).applied() for n in range(20)]
        assert {one.answer(WAIT_S).code for one in handles} == {""}
        assert "must not end" in rig.run(escape).message
        rig.stop()
        with psycopg.connect(rig.east.url) as other:
            for setting, value in (("transaction_read_only", "off"), ("lock_timeout", "0")):
                assert other.execute(f"SHOW {setting}").fetchone() == (value,)
    assert rig.balances() == [90, 110]


def test_neither_a_declared_saga_nor_a_bench_can_use_the_service():
    step = Step(name="add", service="east", operation="add", request=lambda _: (0, 1))
    with pytest.raises(DefiniteError, match="write the saga as a Flow"):
        App([Bank("east", None)], [Saga(name="add", input=Script, steps=[step])])
    with pytest.raises(DefiniteError, match="cannot run in memory"):
        ServiceBench(Bank("east", None))
