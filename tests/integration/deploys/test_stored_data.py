"""A reload migrates state, and an erasure reaches every actor, on a real deployment."""

from __future__ import annotations

import importlib
import json
from pathlib import Path

import pytest

from integration.project_commands import raytx
from raytx import connect
from stored_data import clinic
from stored_data.clinic import ANN, BOB, settle
from stored_data.erasing import places_of

pytestmark = pytest.mark.needs_ray

MIGRATION = """
def to_cents(key, value):
    return {"cents": int(value * 100)}

Till.state_migrations = [to_cents]
"""
# The service passes the deploy check, and fails only in its own actor, after `till` has migrated.
FAILS_LATE = """
def late(key, value):
    import time

    import ray
    from raytx.deploy.check.migration_check import applied_migrations
    from raytx.errors import config_error
    from raytx.storage.engines import place_at

    if ray.is_initialized() and ray.get_runtime_context().get_actor_id():
        end_s = time.monotonic() + 60
        while len(applied_migrations(place_at({data!r}))["till"]) != 2:
            assert time.monotonic() < end_s, "till has not migrated"
            time.sleep(0.01)
        raise config_error("a setting is missing")
    return {{key: value}}

def add_one(key, value):
    return {{key: value + 1}}

Rooms.state_migrations = [late]
Till.state_migrations = [to_cents, add_one]
"""


def exported(data: Path, name: str) -> dict:
    raytx(data, "export", name, "--service", "till")
    return json.loads((data.parent / name / "till.jsonl").read_text())


def test_state_is_migrated_exported_and_erased_on_ray(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = tmp_path / "data"
    app = tmp_path / "surgery.py"
    source = Path(clinic.__file__).read_text()
    app.write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    raytx(data, "up", "--app", "surgery:app", "--no-dashboard")
    try:
        with connect(data) as client:
            surgery = importlib.import_module("surgery")
            surgery.visit(client, BOB)
            surgery.answered(client, surgery.asleep(client, ANN), ANN)
            settle(client)
        assert raytx(data, "forget", "--label", f"patient={ANN}", "--yes")["counts"] == {"done": 1}
        assert places_of(ANN, str(data)) == []

        app.write_text(source + MIGRATION.replace("* 100", "/ 0"))
        assert "failed on the key 'total'" in raytx(data, "reload", expect=2)["error"]["message"]
        app.write_text(source)
        assert exported(data, "before") == {"key": "total", "value": "39.80"}
        app.write_text(source + MIGRATION)
        raytx(data, "reload")
        assert exported(data, "after") == {"key": "cents", "value": 3_980}

        app.write_text(source + MIGRATION + FAILS_LATE.format(data=str(data)))
        message = raytx(data, "reload", expect=2)["error"]["message"]
        assert "the new code is deployed, but not all of it is serving: service-rooms" in message
        assert "a setting is missing" in message
        assert exported(data, "late") == {"key": "cents", "value": 3_981}
    finally:
        raytx(data, "down")
