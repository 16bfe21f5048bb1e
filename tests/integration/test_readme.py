"""The manual's scripts as a user runs them, in an empty directory, with their output."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from integration.shop import running
from manual import OUTPUTS, TEXT, write_examples

RUN_S_MAX = 150
# The server's lifespan starts the deployment, which the other examples then share
TRIPS = """
import asyncio, runpy
import httpx2
from place import place
from report import free_seats
from web import api

async def main():
    async with api.router.lifespan_context(api):
        await asyncio.to_thread(runpy.run_path, "travel.py")
        trip = {"traveller": "alan", "there": "N7", "back": "S4"}
        async with httpx2.AsyncClient(transport=httpx2.ASGITransport(api)) as http:
            print((await http.put("http://localhost/trips/alan", json=trip)).json())
        print((await asyncio.to_thread(place, api.state.client, "trip", trip, "again")).code)
        print(await asyncio.to_thread(free_seats, api.state.client))

asyncio.run(main())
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


def run(where: Path, *arguments: str) -> list[str]:
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("RAY_", "PYTHONPATH"))
    }
    ended = subprocess.run(
        [sys.executable, *arguments],
        cwd=where,
        env=environment,
        capture_output=True,
        text=True,
        timeout=RUN_S_MAX,
        check=False,
    )
    assert ended.returncode == 0, ended.stderr
    return ended.stdout.splitlines()


def test_the_manual_shows_the_output_of_its_scripts() -> None:
    assert OUTPUTS.keys() == {"trip", "travel", "order"}
    assert all(OUTPUTS.values())


@pytest.mark.slow
def test_the_example_of_the_readme_prints_the_same_twice(tmp_path: Path) -> None:
    write_examples(tmp_path)
    assert run(tmp_path, "trip.py") == OUTPUTS["trip"]
    assert run(tmp_path, "trip.py") == OUTPUTS["trip"]


@pytest.mark.slow
def test_the_tutorial_and_the_clients_of_its_app(tmp_path: Path) -> None:
    write_examples(tmp_path)
    booked = "{'booked': True, 'code': ''}"
    assert run(tmp_path, "-c", TRIPS) == [*OUTPUTS["travel"], booked, "FULL", "7"]


@pytest.mark.slow
def test_one_trip_of_the_tutorial_commits_under_load(tmp_path: Path) -> None:
    write_examples(tmp_path)
    (command,) = re.findall(r"^\$ raytx (load --data trip-load .*)", TEXT, re.MULTILINE)
    printed = run(tmp_path, "-m", "raytx.loadgen.cli", *command.split(), "--json")
    result = json.loads("".join(printed))
    assert (result["committed"], result["aborted_by_code"]) == (1, {"FULL": 499})


def test_the_shop_prints_the_same_twice_and_serves_the_outcome(head: None, tmp_path: Path) -> None:
    write_examples(tmp_path)
    with running(tmp_path / "shop-data", "raytx.actors.shop:app"):
        assert run(tmp_path, "order.py") == OUTPUTS["order"]
        assert run(tmp_path, "order.py") == OUTPUTS["order"]
        assert run(tmp_path, "-c", SHOP) == ["OUT_OF_STOCK"]
