"""The flow of the README and the front page, and the two banks. Both need PostgreSQL."""

import re

import pytest

from integration.user_programs import run
from manual import EXAMPLES, OUTPUTS, ROOT, blocks, write_examples

pytestmark = pytest.mark.usefixtures("postgres_installed")
README = (ROOT / "README.md").read_text()
BEFORE_THE_FLOW = """
from psycopg import Connection
from pydantic import BaseModel
from cards import Charge, cards
from raytx import App, DatabaseService, Flow, Refused, Tx
from raytx.testing import given

class Order(BaseModel):
    charge: Charge
    sku: str
    voucher: str
"""
AFTER_THE_FLOW = """
shop = given(App(flows=[buy], edition=2027), schema="shop.sql")
for sku in ("lamp", "piano"):
    order = Order(charge=Charge(card="visa", amount_minor=4000), sku=sku, voucher="gift")
    ended = shop.submitted(buy, order).run()
    [(left, used)] = ended.database("store").execute("SELECT count, used FROM stock, vouchers")
    print(ended.outcome(), left, used, ended.captured("cards"), ended.steps()["charge"])
"""
TABLES = """
CREATE TABLE stock (sku text, count int);
INSERT INTO stock VALUES ('lamp', 2);
CREATE TABLE vouchers (code text, used bool);
INSERT INTO vouchers VALUES ('gift', false);
"""


def test_the_front_page_has_the_code_of_the_readme():
    front_page = (ROOT / "docs/index.md").read_text()
    assert blocks("py", front_page) == blocks("py", README)
    assert blocks("console", front_page) == blocks("console", README)[:2]


@pytest.mark.slow
def test_an_empty_shelf_rolls_the_voucher_back_and_releases_the_money(tmp_path):
    (flow,) = blocks("py", README)
    write_examples(tmp_path)
    (tmp_path / "shop.sql").write_text(TABLES)
    (tmp_path / "sale.py").write_text(BEFORE_THE_FLOW + flow + AFTER_THE_FLOW)
    assert run(tmp_path, "sale.py") == [
        "COMMITTED 1 True 4000 COMMITTED",
        "ABORTED 2 False 0 ROLLED_BACK",
    ]


def test_the_banks_commit_and_abort_in_two_databases(tmp_path):
    (tmp_path / "two_banks.py").write_text(EXAMPLES["two_banks"])
    assert run(tmp_path, "two_banks.py") == OUTPUTS["two_banks"]


@pytest.mark.slow
def test_the_banks_pass_a_strict_test(tmp_path):
    write_examples(tmp_path)
    (tmp_path / "bank.sql").write_text(re.search('SCHEMA = "(.*)"', EXAMPLES["two_banks"])[1])
    options = "--app", "two_banks:app", "--schema", "bank.sql", "--strict"
    run(tmp_path, "-m", "raytx.cli.main", "test", *options)
