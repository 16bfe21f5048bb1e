"""The scripts, tests and `raytx test` commands of the released manual, each in its own process."""

import json
import re

import pytest

from databases.banks import sql
from manual import blocks, with_diff
from programs.releases import MANUAL
from raytx import connect

pytestmark = pytest.mark.usefixtures("examples")
SHOP_URL = "postgresql://shop@localhost/shop"
SCRIPTS = ["trip", "travel", "order", "two_banks", "pay"]
# One app for each of holds, providers, final calls, batches, sagas and HTTP participants.
APPS = ["approvals", "checkout", "payouts", "subscriptions", "payments", "points_for_tests"]
SCHEMAS = {"checkout": "sales.sql", "subscriptions": "accounts.sql"}


def test_every_script_whose_output_is_shown_has_a_check():
    shown = re.findall(r"(?m)^\$ .*python (\S+)\.py.*\n[^$`]", MANUAL.text)
    others = ["two_databases", "sales", "sell", "freeze", "sales_report"]
    assert set(shown) == {*SCRIPTS, *others, "docs/examples/web_shop/run"}


@pytest.mark.parametrize("name", SCRIPTS)
def test_a_script_prints_what_the_manual_shows(postgres_installed, user, name):
    user.type("export RAYTX_IN_PROCESS=1")
    user.follow_block(f"python {name}.py")


def test_a_purchase_spans_two_databases(server, user):
    user.follow_block("python two_databases.py")


def test_a_sale_without_credit_returns_its_lamp(server, user):
    user.follow_block("python sales.py")


def test_the_warehouse_sells_on_ray(server, user):
    user.follow_block("python sell.py", {SHOP_URL: "postgresql:///postgres"})


def test_an_operator_script_cancels_a_rental(load, user):
    with connect("orders", app="approvals:app", in_process=True) as client:
        rental = client.submit("rent", {"card": "tok_1", "amount_minor": 100})
        assert rental.waiting().answer()
        user.follow_block("python freeze.py")
        assert rental.outcome().code == "E_CANCELLED"


def test_the_theatre_is_corrected_listed_and_exported(load, user):
    ticket = {"customer": "ann", "show": "gala"}
    with connect("theatre-data", app="theatre_app:app", in_process=True) as client:
        user.follow_block("case-4711")
        bookings = [client.submit("booking", ticket, key=key) for key in "ab"]
        assert all(one.waiting().answer() for one in bookings)
        client.signal("confirmed", None, key="a").answer()
        bookings[0].applied().answer()
        assert load("my_bookings").bookings_of(client, "ann") == ["gala: held", "gala: 1 confirmed"]
        user.follow_block("python sales_report.py")


def test_the_web_shop_survives_a_killed_service(postgres_installed, user):
    user.type("export RAYTX_IN_PROCESS=1")
    user.follow_block("web_shop/run.py", {"docs/": f"{MANUAL.root}/docs/"})


def test_ray_tasks_share_a_client(user):
    user.type("python tasks.py", "[True, True]\n")


def test_the_tests_in_the_manual_pass(server, user, examples):
    sql(server.url, (examples / "stock.sql").read_text())
    user.type("export RAYTX_DATA=postgresql:///postgres")
    sources = [source for name, source in MANUAL.examples.items() if name.startswith("test_")]
    count = "".join(sources).count("\ndef test_")
    assert re.search(rf"\b{count} passed", user.shell.run("pytest"))


@pytest.mark.parametrize("name", APPS)
def test_an_app_passes_raytx_test(user, name):
    schema = f"--schema {SCHEMAS[name]}" if name in SCHEMAS else ""
    printed = user.shell.run(f"raytx test {name}:app {schema} --seconds 1e-9 --workers 1 --json")
    assert any("COMMITTED" in sweep["outcomes"] for sweep in json.loads(printed)["sweeps"].values())


@pytest.mark.parametrize(
    "command",
    re.findall(r"(?m)^\$ (raytx test .* --postgres .*)", MANUAL.text),
    ids=lambda command: command.split()[2],
)
def test_an_app_with_databases_passes_raytx_test(server, user, command):
    user.type(command.replace(SHOP_URL, "postgresql:///postgres"))


def test_raytx_test_finds_the_bug_of_the_guide_and_accepts_its_fix(
    postgres_installed, user, examples
):
    command = "raytx test purchase:purchase --only contract --schema store.sql"
    (diff,) = (one for one in blocks("diff", MANUAL.text) if "datetime.now()" in one)
    source = with_diff(MANUAL.examples["purchase"], diff)
    (examples / "purchase.py").write_text(source)
    assert "tx.now" in user.shell.run(f"{command}; test $? = 1")
    (examples / "purchase.py").write_text(source.replace("datetime.now()", "tx.now"))
    user.type(command)
