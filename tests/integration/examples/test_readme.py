"""The manual's scripts as a user runs them, in an empty directory, with their output."""

from __future__ import annotations

import json
import re
import shlex
from pathlib import Path

import pytest

from integration.user_programs import run, run_raytx
from manual import EXAMPLES, OUTPUTS, ROOT, TEXT, block_with, blocks, patched, write_examples
from manual_shell import Shell, shows
from polling import WAIT_S
from raytx import Operator, RefusedForNowError, connect

RAYTX = ("-m", "raytx.cli.main")
# The other examples share the deployment that this program starts.
TRIPS = """
import runpy
from raytx import connect
from report import free_seats

with connect("trip-data", app="trips:app", in_process=True) as client:
    runpy.run_path("travel.py")
    print(free_seats(client))
"""
CHARGES = """
import asyncio
import httpx2
from place import place
from raytx import connect
from web import api

async def main():
    async with api.router.lifespan_context(api):
        charge = {"card": "tok_1", "amount_minor": 5}
        async with httpx2.AsyncClient(transport=httpx2.ASGITransport(api)) as http:
            print((await http.put("http://localhost/charges/alan", json=charge)).json())
        piano = charge | {"amount_minor": 900_000}
        print((await asyncio.to_thread(place, api.state.client, "charge", piano, "piano")).code)

with connect("pay-data", app="cards:app", in_process=True):
    asyncio.run(main())
"""
# The web app starts first, and takes a request while the deployment is still starting.
WEB_APP_FIRST = """
import subprocess
import sys
from starlette.testclient import TestClient
from web import api

with TestClient(api) as web, subprocess.Popen([sys.executable, *sys.argv[1:]], stdout=2) as up:
    try:
        print(web.put("/charges/alan", json={"card": "tok_1", "amount_minor": 5}).json())
    finally:
        up.terminate()
"""
SHOP = """
import asyncio
import httpx2
from shop_server import api

async def main():
    async with httpx2.AsyncClient(transport=httpx2.ASGITransport(api)) as http:
        print((await http.get("http://shop.example/v1/transactions?key=order-2")).json()["code"])

asyncio.run(main())
"""


def steady(line: str) -> str:
    """Strip the ids, times and padding that vary between runs from a line of output."""
    return " ".join(re.sub(r"[0-9a-f]{32}|\S+Z\b|[\d.,]+ m?s\b", "*", line).split())


def test_the_manual_shows_the_output_of_its_scripts() -> None:
    assert OUTPUTS.keys() == {"trip", "travel", "pay", "order", "freeze", "two_banks"}
    assert all(OUTPUTS.values())


def test_the_airline_app_runs_and_gives_a_report(tmp_path: Path) -> None:
    write_examples(tmp_path)
    assert run(tmp_path, "-c", TRIPS) == [*OUTPUTS["travel"], "8"]


def test_the_charges_print_the_same_output_twice_and_serve_their_clients(tmp_path: Path) -> None:
    write_examples(tmp_path)
    assert run(tmp_path, "pay.py") == OUTPUTS["pay"]
    assert run(tmp_path, "pay.py") == OUTPUTS["pay"]
    assert run(tmp_path, "-c", CHARGES) == ["{'paid': True, 'code': ''}", "DECLINED"]


def test_the_web_app_waits_for_a_deployment_that_starts_after_it(tmp_path: Path) -> None:
    write_examples(tmp_path)
    page = (ROOT / "docs/how-to/submit.md").read_text()
    (up,) = re.findall(r"Run `raytx (up .*?)`", page)
    printed = run(tmp_path, "-c", WEB_APP_FIRST, *RAYTX, *shlex.split(up))
    assert printed == ["{'paid': True, 'code': ''}"]


@pytest.mark.needs_ray
def test_the_commands_on_ray_print_the_output_shown(tmp_path: Path) -> None:
    write_examples(tmp_path)
    page = (ROOT / "docs/how-to/use-with-ray.md").read_text()
    section = page.partition("## Start and stop")[2].partition("\n## ")[0]
    _, *commands = "".join(blocks("console", section)).split("$ raytx ")
    assert [one.split()[0] for one in commands] == ["up", "list", "show", "query", "down"]
    run(tmp_path, "travel.py")
    try:
        for command, *shown in map(str.splitlines, commands):
            printed = [steady(line) for line in run_raytx(tmp_path, *shlex.split(command))]
            expected = [steady(line) for line in shown if line != "[...]"]
            assert [line for line in printed if line in expected] == expected, printed
    except BaseException:
        run_raytx(tmp_path, "down", "--data", "trip-data")
        raise


@pytest.mark.needs_ray
def test_the_recipes_for_a_new_flow_version_and_an_operator_script_run(tmp_path: Path) -> None:
    write_examples(tmp_path)
    first = EXAMPLES["approvals"]
    second = patched(first, (ROOT / "docs/how-to/upgrade.md").read_text())
    step = "    await tx.step(cards.prepare_charge, charge)\n"
    only_second = second.replace("[rent, rent_with_fee]", "[rent_with_fee]")
    ann = {"card": "tok_ann", "amount_minor": 100}

    def reload(source: str, *, fails: bool = False) -> str:
        (tmp_path / "approvals.py").write_text(source)
        return "\n".join(run_raytx(tmp_path, "reload", "--data", "orders", fails=fails))

    run_raytx(tmp_path, "up", "--data", "orders", "--app", "approvals:app", "--no-dashboard")
    try:
        with connect(tmp_path / "orders") as client:

            def rent(key: str) -> None:
                assert client.submit("rent", ann, key=key).waiting().answer() is not None

            def approve(key: str) -> set[str]:
                client.signal("approval", {"approved": True}, key=key).answer()
                outcome = client.lookup(key=key).outcome(WAIT_S)
                assert outcome.committed
                return set(outcome.results)

            rent("old")
            rejection = reload(first.replace(step, step * 2), fails=True)
            assert re.search(r"(?s)E_CONFIG.*approvals\.py, line \d+", rejection), rejection
            assert "E_CONFIG" in reload(only_second, fails=True)
            reload(second)
            rent("new")
            assert approve("old") == {"charge"}
            assert approve("new") == {"fee", "charge"}

            rent("frozen")
            reload(only_second)
            assert run(tmp_path, "freeze.py") == OUTPUTS["freeze"]
            assert client.lookup(key="frozen").outcome(WAIT_S).code == "E_CANCELLED"
            with pytest.raises(RefusedForNowError, match="fraud alert"):
                client.submit("rent", ann).outcome(WAIT_S)
            assert Operator(client).resume(flow="rent", who="ann")
            rent("resumed")
    finally:
        run_raytx(tmp_path, "down", "--data", "orders")


def test_the_charges_commit_under_load(tmp_path: Path) -> None:
    write_examples(tmp_path)
    (command,) = re.findall(r"^\$ raytx (load --data pay-load .*)", TEXT, re.MULTILINE)
    with Shell(tmp_path) as shell:
        shell.run("raytx up --in-process --data pay-load --app cards:app &")
        result = json.loads(shell.run(f"raytx {command} --json"))
    assert result["committed"] == 100


def test_the_shop_example_prints_the_same_output_twice_and_serves_the_outcome(
    tmp_path: Path,
) -> None:
    write_examples(tmp_path)
    with connect(tmp_path / "shop-data", app="raytx.actors.shop:app", in_process=True):
        assert run(tmp_path, "order.py") == OUTPUTS["order"]
        assert run(tmp_path, "order.py") == OUTPUTS["order"]
        assert run(tmp_path, "-c", SHOP) == ["OUT_OF_STOCK"]


@pytest.mark.needs_ray
def test_the_travel_agency_runs_on_ray(tmp_path: Path) -> None:
    write_examples(tmp_path)
    assert run(tmp_path, "trip.py") == OUTPUTS["trip"]


@pytest.mark.needs_ray
def test_the_readme_runs_the_shop_on_ray_through_faults(tmp_path: Path) -> None:
    shorter = {"200 --duration 60": "20 --duration 8", "10s..20s": "1s..2s"}
    shorter |= {"30s": "3s", "40s..50s": "4s..8s"}
    with Shell(tmp_path) as shell:
        shell.stop_later("raytx-data")
        assert "dashboard   http://127.0.0.1:" in shell.run("raytx up --set rehearsal=true")
        printed = shell.follow("--report study.html", shorter)
    shown = re.sub(r"(?m)^\$ .*\n", "", block_with("--report study.html").replace("\\\n", ""))
    assert shows(printed, shown), printed
    assert "kill=log" in (tmp_path / "study.html").read_text()


@pytest.mark.needs_ray
@pytest.mark.gate_on_ray
def test_the_driver_prints_the_output_shown_and_has_recovered_an_order(tmp_path: Path) -> None:
    _, *shown = block_with("shop_driver.py").splitlines()
    assert run(tmp_path, str(ROOT / "docs/examples/shop_driver.py")) == shown
    assert "recovered" in "".join(run_raytx(tmp_path, "show", "crashed", "--data", "driver-data"))
    run_raytx(tmp_path, "audit", "--data", "driver-data")
