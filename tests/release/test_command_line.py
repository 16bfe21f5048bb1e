"""Commands and console addresses of earlier releases still work."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from raytx.console.security import Access
from raytx.orchestrator.storage.data_directory import DataDirectory
from release.command_line import commands, parse
from release.folders import FOLDERS
from unit.console import market
from unit.console.site import ConsoleSite, form_token, transaction_id, usual_records, write_log

RELEASES = list(FOLDERS.values())
LINES = sorted({line for release in RELEASES for line in (release / "command_lines.txt").read_text(encoding="utf-8").splitlines()})


def missing(then: dict[str, Any], now: dict[str, Any]) -> list[str]:
    """Commands, options and arguments that are gone, changed or newly required since `then`."""
    found = []
    for command, parameters in then.items():
        if command not in now:
            found.append(command)
            continue
        found += [
            f"{command}: {name} is required"
            for name, one in now[command].items()
            if one["required"] and name not in parameters and not any(fits(old, one) for old in parameters.values())
        ]
        for name, before in parameters.items():
            after = next((one for one in now[command].values() if fits(before, one)), None)
            if after is None:
                found.append(f"{command}: {' '.join(before['typed']) or name}")
    return found


def fits(before: dict[str, Any], after: dict[str, Any]) -> bool:
    """Whether every valid use of one parameter is valid for the other."""
    return (
        set(before["typed"]) <= set(after["typed"])
        and after["required"] <= before["required"]
        and after["repeatable"] >= before["repeatable"]
        and after["values"] in {before["values"], -1}
        and (before["kind"], before["flag"]) == (after["kind"], after["flag"])
    )


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
def test_every_released_command_and_flag_exists(release: Path) -> None:
    then = json.loads((release / "commands.json").read_text(encoding="utf-8"))
    assert len(then) > 20
    assert missing(then, commands()) == []


@pytest.mark.parametrize(
    "change",
    [
        {"typed": ["--date"]},
        {"required": True},
        {"repeatable": False},
        {"values": 2},
        {"flag": True},
        {"kind": "argument"},
    ],
)
def test_a_changed_flag_is_detected(change: dict[str, Any]) -> None:
    flag = {
        "kind": "option",
        "typed": ["--set"],
        "flag": False,
        "repeatable": True,
        "required": False,
        "values": 1,
    }
    assert (
        missing(
            {"raytx up": {"setting": flag}},
            {"raytx up": {"more": flag | {"typed": ["--set", "-s"]}}},
        )
        == []
    )
    assert missing({"raytx up": {"setting": flag}}, {"raytx up": {"setting": flag | change}}) == [
        "raytx up: --set"
    ]
    assert missing({"raytx up": {"setting": flag}}, {"raytx up": {}}) == ["raytx up: --set"]
    assert missing({"raytx up": {}}, {}) == ["raytx up"]
    assert missing({"raytx up": {}}, {"raytx up": {"new": flag | {"required": True}}}) == ["raytx up: new is required"]


@pytest.mark.parametrize("line", LINES)
def test_every_documented_command_line_parses(line: str) -> None:
    assert parse(line)


@pytest.mark.parametrize("line", ["raytx up --shard 2", "raytx show", "raytx list --limit many"])
def test_a_wrong_command_line_does_not_parse(line: str) -> None:
    with pytest.raises(Exception, match=r"No such|Missing|valid"):
        parse(line)


@pytest.fixture
def browser(tmp_path: Path) -> Any:
    directory = DataDirectory(tmp_path / "data")
    write_log(directory, usual_records())
    site = ConsoleSite(directory, Access())
    site.link.attach()
    site.link.answers["pause"] = True
    return site.browser()


@pytest.mark.parametrize(
    "address",
    [
        "/",
        "/transactions",
        f"/transactions/{transaction_id(2)}",
        "/parked",
        "/waiting",
        "/services",
        "/shards",
        "/acts",
        "/login",
        "/transactions?state=aborted&saga=open_books&code=OUT_OF_STOCK&service=inventory&key=order-0&since=2025-11-22&until=1m",
        f"/transactions?parked=yes&limit=20&after={transaction_id(3)}",
        "/transactions?state=open&sleeping=no",
        "/login?next=/parked",
        f"/acts/new?act=retry&id={transaction_id(2)}&id={transaction_id(3)}",
        f"/acts/new?act=retry&id={transaction_id(2)}&served=charge",
        f"/acts/new?act=retry&id={transaction_id(2)}&not_served=yes",
        "/acts/new?act=cancel&state=open&matching=yes",
        f"/acts/new?act=resolve&id={transaction_id(2)}&step=receive",
        "/acts/new?act=pause&saga=place_order",
        "/acts/new?act=resume&service=payment",
        "/search?text=order-0",
        f"/search?text={transaction_id(2)}",
        "/static/console.css",
    ],
)
def test_every_released_console_route_exists(browser: Any, address: str) -> None:
    answer = browser.get(address, follow_redirects=address.startswith("/search"))
    assert answer.status_code == 200, answer.text


def test_the_event_form_of_the_console_exists(tmp_path: Path) -> None:
    directory = DataDirectory(tmp_path / "data")
    write_log(directory, market.flow_records(), services=market.app.by_service)
    site = ConsoleSite(directory, Access(), market.PATH)
    site.link.attach()
    assert 'name="field.approved"' in site.browser().get(f"/transactions/{market.SLEEPING}/events/approval").text


def test_an_unknown_console_route_does_not_exist(browser: Any) -> None:
    assert browser.get("/parked-steps").status_code == 404


def test_every_released_console_form_is_accepted(browser: Any) -> None:
    token = {"form_token": form_token(browser.get("/acts/new?act=pause&saga=place_order").text)}
    told = browser.post(
        "/acts", data={"act": "pause", "saga": "place_order", "reason": "stocktaking", **token}
    )
    assert (told.status_code, told.headers["location"]) == (303, "/acts/results/1")
    assert browser.get("/acts/results/1").status_code == 200
    assert (
        browser.post("/login", data={"who": "ann", "next": "/parked", **token}).headers["location"]
        == "/parked"
    )
    token = {"form_token": form_token(browser.get("/login").text)}
    assert browser.post("/logout", data=token).status_code == 303
