"""An export shows every transaction in all files or in none, and keeps every value exact."""

from __future__ import annotations

import json
import threading
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from uuid import UUID

import pytest
from pydantic import SecretStr
from typer.testing import CliRunner

from polling import WAIT_S, until
from raytx import App, Call, DefiniteError, Service, connect
from raytx.actors.runtime.rounds.round_runner import RoundRunner
from raytx.admin.data.export import export
from raytx.cli.main import cli
from raytx.values.exported import JsonValues
from raytx.wire.messages import Kind
from stored_data import clinic
from stored_data.clinic import ANN, BOB, ROOMS, Note, Visit, asleep, visit
from stored_data.exporting import exported


def test_holds_of_sleepers_are_left_out_whether_or_not_the_deployment_runs(data, tmp_path) -> None:
    with connect(data, app=clinic.app, in_process=True) as client:
        place = client.deployment.place
        visit(client, ANN)
        asleep(client, BOB)
        running = exported(place, tmp_path / "running")
    assert running == {
        "rooms": {"free": ROOMS - 1, "taken": 1},
        "till": {"total": "19.90"},
        "post": {},
    }
    assert exported(place, tmp_path / "stopped") == running
    assert sorted(one.name for one in (tmp_path / "stopped").iterdir()) == [
        "manifest.json",
        *(f"{name}.jsonl" for name in ("post", "rooms", "till")),
    ]


def test_a_commit_that_no_service_has_applied_is_in_every_file(client, tmp_path, monkeypatch):
    run = RoundRunner.run
    go_on = threading.Event()
    blocked = []

    def hold_commits(self, works, *arguments, **options):
        if any(work.command.kind is Kind.COMMIT for work in works):
            blocked.append(self)
            assert go_on.wait(WAIT_S)
        return run(self, works, *arguments, **options)

    monkeypatch.setattr(RoundRunner, "run", hold_commits)
    # Short rounds would otherwise block the event loop that all roles share.
    monkeypatch.setattr("raytx.actors.runtime.service_actor.SHORT_MAX", 0)
    client.submit("walk_in", {"email": ANN})
    try:
        until(lambda: len(blocked) == 2)
        found = exported(client.deployment.place, tmp_path / "out")
    finally:
        go_on.set()
    assert found["rooms"] == {"free": ROOMS - 1, "taken": 1}
    assert found["till"] == {"total": "19.90"}


def test_the_services_agree_in_exports_under_load(client, tmp_path) -> None:
    visit(client, ANN, fee=1)
    for number in range(5):
        handles = [client.submit("walk_in", {"email": ANN, "fee": 1}) for _ in range(10)]
        handles[number].outcome()
        found = exported(client.deployment.place, tmp_path / str(number))
        rooms = found["rooms"]
        assert ROOMS - rooms["free"] == rooms["taken"] == int(found["till"]["total"])


class Cards(Service):
    name = "cards"

    async def prepare_charge(self, call: Call, request: Visit) -> Note: ...
    async def commit_charge(self, call: Call, request: Visit, result: Note) -> None: ...
    async def rollback_charge(self, call: Call, request: Visit, result: Note | None) -> None: ...


with_cards = App(services=[*clinic.app.services, Cards()], flows=clinic.SAGAS)


def test_the_command_names_the_services_that_cannot_take_part(tmp_path) -> None:
    with connect(tmp_path / "data", app=with_cards, in_process=True) as client:
        visit(client, ANN)
    options = ["--data", str(tmp_path / "data"), "--app", f"{__name__}:with_cards"]

    def run(*more: str):
        return CliRunner().invoke(cli, ["export", str(tmp_path / "out"), *options, *more])

    for service, problem in (("cards", "makes external calls"), ("room", "did you mean rooms")):
        refused = run("--service", service)
        assert refused.exit_code == 2
        assert problem in refused.output
    assert sorted(one.name for one in tmp_path.iterdir()) == ["data"]
    assert "left out: cards, because its operation 'charge' makes external" in run().stdout
    manifest = json.loads((tmp_path / "out/manifest.json").read_text())
    assert manifest["services"]["rooms"]["keys"] == 2
    assert list(manifest["left_out"]) == ["cards"]
    assert manifest["position"] >= 2
    assert "it is not empty" in run().output


def test_a_failing_rollback_names_its_line_and_leaves_no_files(client, tmp_path) -> None:
    class Broken(clinic.Rooms):
        def rollback_take(self, state, request: Visit, result: Note) -> None:
            state["missing"] += 1

    asleep(client, ANN)
    broken = App(services=[Broken(), clinic.till], flows=[clinic.walk_in])
    with pytest.raises(DefiniteError, match=r"rollback_take failed.*KeyError.*test_export.py"):
        export(client.deployment.place, broken, tmp_path / "out")
    assert not list(tmp_path.glob("out*"))


class Tier(Enum):
    GOLD = 1


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (Decimal("0.10"), "0.10"),
        ([2**53, 10**15 + 1, 2**53 + 1, 0.1, True], [2**53, 10**15 + 1, str(2**53 + 1), 0.1, True]),
        ((float("nan"), float("-inf")), ["NaN", "-Infinity"]),
        ("4006381333931 token=7", "4006381333931 token=7"),
        ({"b", "a"}, ["a", "b"]),
        (b"\xff", "/w=="),
        (datetime(2026, 1, 2, tzinfo=UTC), "2026-01-02T00:00:00+00:00"),
        (timedelta(days=1, microseconds=1), "P1DT0.000001S"),
        ({date(2026, 1, 2): Tier.GOLD, (1, 2): None}, {"2026-01-02": 1, "[1, 2]": None}),
        ({1: "a", "1": "b"}, [[1, "a"], ["1", "b"]]),
        (UUID(int=1), "00000000-0000-0000-0000-000000000001"),
    ],
)
def test_values_become_json_without_loss(value, expected) -> None:
    assert JsonValues(reveal_secrets=False).of(value) == expected


@pytest.mark.parametrize("data", ["sqlite"], indirect=True)
def test_tokens_in_keys_are_redacted_and_no_entry_is_lost(client, tmp_path) -> None:
    keys = ["card/tok_a1/ann", "tok_b2", "tok_c3"]
    for key in keys:
        visit(client, key, "register")
    place = client.deployment.place
    hidden = exported(place, tmp_path / "hidden")
    shown = exported(place, tmp_path / "shown", reveal_secrets=True)
    assert all(any(key in one for entries in shown.values() for one in entries) for key in keys)
    assert "tok_" not in json.dumps(hidden)
    assert list(map(len, hidden.values())) == list(map(len, shown.values()))


def test_secrets_are_redacted_and_counted_unless_they_are_wanted() -> None:
    value = {"pin": SecretStr("1234"), "password": "hunter2", "cards": ["tok_visa"]}
    hidden = JsonValues(reveal_secrets=False)
    assert hidden.of(value) == {
        "pin": "[redacted]",
        "password": "[redacted]",
        "cards": ["[redacted]"],
    }
    assert hidden.redacted == 3
    assert JsonValues(reveal_secrets=True).of(value) == value | {"pin": "1234"}
