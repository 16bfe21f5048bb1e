"""The shop's guide shows its project's code, and that project keeps its books through kills."""

import json
import os
import re
import shutil
import signal

import pytest

from manual import ROOT, block_with, blocks, with_diff
from manual_shell import Shell, shows
from polling import WAIT_S, until
from providers.shop_provider import ShopProvider
from raytx.testing.postgres_server import PostgresServer
from shop_containers import Container

PAGE = "".join((ROOT / f"docs/tutorial/{name}.md").read_text() for name in ("shop", "deploy"))
PROJECT = ROOT / "docs/examples/shop"
TRIES_BEFORE_PARKING = 8


def commands(fragment):
    """The commands of the block that contains a fragment, each with the output that it shows."""
    entries = re.split(r"(?m)^\$ ", block_with(fragment, PAGE))[1:]
    return [entry.partition("\n")[::2] for entry in entries]


def test_the_page_shows_the_files_of_the_project():
    titled = [block for kind in ("py", "toml", "yaml") for block in blocks(kind, PAGE)]
    shown = dict(block.removeprefix("# ").split("\n", 1) for block in titled)
    assert shown == {name: (PROJECT / name).read_text() for name in shown}
    modules = {f"shop/{file.name}" for file in PROJECT.glob("shop/[!_]*.py")}
    assert modules <= shown.keys()
    assert (PROJECT / "start.sh").read_text() in blocks("sh", PAGE)


@pytest.fixture
def shell(postgres_installed, tmp_path):
    shutil.copytree(PROJECT, tmp_path / "shop")
    with Shell(tmp_path / "shop", has_examples=False) as shell:
        yield shell


def test_the_projects_own_tests_pass(shell):
    (scenarios, _), (simulation, _) = commands("$ pytest")
    assert "5 passed" in shell.run(scenarios)
    report = shell.run(f"{simulation} 2>&1")
    assert "several orders" in report
    assert "was not checked" not in report
    assert report.splitlines()[-1] == "passed, with every kind of fault at every service"


def start_shop(shell, provider):
    server = shell.enter_context(PostgresServer(fsync="off"))
    assert server.sql("SHOW max_prepared_transactions") == "0"
    shell.environment |= {"PGHOST": os.fspath(server.directory), "PGUSER": "postgres"}
    *preparations, first, second = (command for command, _ in commands("$ createdb"))
    for command in preparations:
        shell.run(command.replace("http://fake", provider.url))
    containers = [Container(shell, first), Container(shell, second)]
    until(lambda: {one.role() for one in containers}, {"active", "standby"})
    return sorted(containers, key=Container.role)


def follow_the_first_order(shell, first, second):
    for command, shown in commands("$ curl"):
        local = command.replace("localhost:8001", first.web_url)
        local = local.replace("localhost:8002", second.web_url)
        until(lambda local=local, shown=shown: shows(shell.run(local), shown))


def kill_at(provider, path, container):
    """Kill a container after the provider has carried out its next such call."""

    def kill(status):
        del provider.before_answering[path]
        container.kill()
        return status

    provider.before_answering[path] = kill


def versions_of_open_flows(shell):
    listed = json.loads(shell.run("raytx list --state open --json"))["transactions"]
    return {one["key"]: one["version"] for one in listed}


@pytest.mark.gate_on_postgres
def test_the_books_balance_through_kills_an_outage_and_a_deploy(shell):
    provider = shell.enter_context(ShopProvider())
    first, second = start_shop(shell, provider)
    follow_the_first_order(shell, first, second)
    assert [first.place("declined"), first.place("desk", "desk")] == ["DECLINED", "NO_PRODUCT"]

    kill_at(provider, "/holds", first)
    assert second.place("cancelled") == ""
    assert first.process.wait(WAIT_S) == -signal.SIGKILL

    # The killed container comes back with the new version, while the other one serves.
    app = shell.folder / "shop/app.py"
    (diff,) = blocks("diff", PAGE)
    app.write_text(with_diff(app.read_text(), diff.partition("\n")[2]))
    first.start()
    for command, _ in commands("reload --check"):
        shell.run(command)
    assert [second.place(name) for name in ("refunded", "lapsed")] == ["", ""]
    assert second.post("/captures", id="lapsed") == ""
    until(lambda: second.status("lapsed"), "UNPAID")

    # The provider takes the money, but reports errors until the capture is parked.
    failed = []
    provider.before_answering["/captures"] = lambda status: failed.append(status) or 500
    assert second.post("/captures", id="refunded") == ""
    until(lambda: len(failed) >= TRIES_BEFORE_PARKING)
    until(lambda: "capture/refunded" in shell.run("raytx list --parked --json"))
    assert second.post("/cancels", id="refunded") == "CAPTURING"
    until(first.role, "standby")
    kill_at(provider, "/captures", second)
    until(lambda: first.status("refunded"), "PAID")
    assert second.process.wait(WAIT_S) == -signal.SIGKILL

    refunds = [first.post("/refunds", key, id="refunded", cents=2_500) for key in "112"]
    assert refunds == ["", "", "TOO_MUCH"]
    assert [first.post("/cancels", id=name) for name in ("cancelled", "lapsed")] == ["", ""]
    assert first.place("new") == ""
    until(
        provider.books,
        [
            ("cancelled", "voided", 4_000),
            ("lapsed", "voided", 4_000),
            ("new", "held", 4_000),
            ("refunded", "captured", 1_500),
            ("visa", "captured", 4_000),
        ],
    )
    until(lambda: len(provider.mails), 5)
    assert shell.run("psql -At shop -c 'SELECT stock FROM products'") == "7\n"
    old = {f"expire/{name}": 1 for name in ("o1", "cancelled", "refunded", "lapsed")}
    until(lambda: versions_of_open_flows(shell), old | {"expire/new": 2})
