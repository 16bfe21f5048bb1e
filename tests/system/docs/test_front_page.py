"""The code of the README and the front page, and the two banks. The programs need PostgreSQL."""

import re
from textwrap import indent

import pytest

from databases.banks import sql
from integration.user_programs import run
from manual import EXAMPLES, OUTPUTS, ROOT, block_with, blocks, write_examples
from raytx.testing.postgres_server import PostgresServer

pytestmark = [pytest.mark.usefixtures("postgres_installed"), pytest.mark.gate_on_postgres]
README = (ROOT / "README.md").read_text()
FRONT_PAGE = (ROOT / "docs/index.md").read_text()
PROVIDER = """
def authorize(card, cents, reference, idempotency_key): note("authorized")
def capture(reference, idempotency_key): note("captured")
def release(reference, idempotency_key): note("released")

def note(call):
    with open("calls.txt", "a") as calls:
        print(call, file=calls)
"""
TABLES = """
CREATE TABLE stock (sku text, count int);
INSERT INTO stock VALUES ('lamp', 2);
CREATE TABLE vouchers (code text, used bool);
INSERT INTO vouchers VALUES ('gift', false);
"""


def test_the_front_page_has_the_opening_and_the_limits_of_the_readme():
    def words(page, part):
        return re.sub(r"\(docs/", "(", re.search(part, page, re.DOTALL)[0]).split()

    for part in (r"raytx runs ACID.*?\n\n", r"## Limits.*?\[Guarantees"):
        assert words(FRONT_PAGE, part) == words(README, part)


def test_the_readme_quotes_its_code_unchanged():
    flow, compensation, buy = blocks("py", README)
    assert flow in (ROOT / "actors/shop/orders.py").read_text()
    assert indent(compensation, "    ") in (ROOT / "actors/shop/inventory.py").read_text()
    assert buy in FRONT_PAGE


def test_an_empty_shelf_rolls_the_voucher_back_and_releases_the_money(tmp_path, monkeypatch):
    (script,) = blocks("py", FRONT_PAGE)
    (tmp_path / "provider.py").write_text(PROVIDER)
    (tmp_path / "sale.py").write_text(script)
    with PostgresServer(fsync="off") as server:
        server.sql("CREATE DATABASE shop")
        sql(server.url_of("shop"), TABLES)
        monkeypatch.setenv("PGHOST", str(server.directory))
        monkeypatch.setenv("PGUSER", "postgres")
        assert run(tmp_path, "sale.py") == block_with("piano OUT_OF_STOCK").splitlines()
        assert sql(server.url_of("shop"), "SELECT count FROM stock, vouchers WHERE used") == 1
    calls = (tmp_path / "calls.txt").read_text().split()
    assert sorted(calls) == ["authorized", "authorized", "captured", "released"]


def test_the_banks_commit_and_abort_in_two_databases(tmp_path):
    (tmp_path / "two_banks.py").write_text(EXAMPLES["two_banks"])
    assert run(tmp_path, "two_banks.py") == OUTPUTS["two_banks"]


def test_the_banks_pass_a_strict_test(tmp_path):
    write_examples(tmp_path)
    (tmp_path / "bank.sql").write_text(re.search('SCHEMA = "(.*)"', EXAMPLES["two_banks"])[1])
    options = "--app", "two_banks:app", "--schema", "bank.sql", "--strict"
    run(tmp_path, "-m", "raytx.cli.main", "test", *options)
