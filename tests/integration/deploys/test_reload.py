"""When an app's files change, the deployed code keeps running until `raytx reload`."""

from __future__ import annotations

import json
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from integration.project_commands import raytx
from polling import WAIT_S
from raytx import DefiniteError, connect
from raytx.deploy.reloads import reload
from raytx.storage.data_directory import DataDirectory
from signals import send_signal

pytestmark = pytest.mark.needs_ray
APP = """
import asyncio
from pathlib import Path

from pydantic import BaseModel

from raytx import App, Saga, Step
from raytx.actors.service import Service, State


class Letter(BaseModel):
    gate: str


class Stamped(BaseModel):
    stamp: str


class Post(Service):
    name = "post"

    async def ask_stamp(self, request: Letter) -> str:
        while not Path(request.gate).exists():
            await asyncio.sleep(0.02)
        return "open"

    def prepare_stamp(self, state: State, request: Letter, answer: str) -> Stamped:
        from stamps import STAMP  # once this runs, and not when the app is imported
        return Stamped(stamp=f"first {STAMP}")

    def commit_stamp(self, state: State, request: Letter, result: Stamped) -> None: ...

    def rollback_stamp(self, state: State, request: Letter, result: Stamped) -> None: ...


def letter(context):
    return context.input


stamp = Step(name="stamp", service="post", request=letter, compensation="free")
send = Saga(name="send", version=1, input=Letter, deadline_ms=600_000, steps=[stamp])
app = App([Post()], [send])
"""


@pytest.fixture
def data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    (tmp_path / "office.py").write_text(APP)
    (tmp_path / "stamps.py").write_text("STAMP = 'blue'")
    monkeypatch.syspath_prepend(tmp_path)
    raytx(tmp_path / "data", "up", "--app", "office:app", "--no-dashboard")
    yield tmp_path / "data"
    raytx(tmp_path / "data", "down")


def test_deployed_code_keeps_running_until_it_is_reloaded(
    data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    gate = data.with_name("gate")
    closed = data.with_name("closed")
    gate.touch()
    with connect(data) as client:

        def stamp() -> str:
            return (
                client.submit("send", {"gate": str(gate)}).outcome(WAIT_S).results["stamp"]["stamp"]
            )

        assert stamp() == "first blue"
        waiting = client.submit("send", {"gate": str(closed)})
        data.with_name("office.py").write_text(APP.replace("first", "second"))
        data.with_name("stamps.py").write_text("STAMP = 'red'")
        status = raytx(data, "status")
        send_signal(
            next(actor["pid"] for actor in status["actors"] if actor["name"] == "service-post"),
            signal.SIGKILL,
        )
        assert stamp() == "first blue"
        status = raytx(data, "status")
        assert sorted(Path(file).name for file in status["code"]["changed"]) == [
            "office.py",
            "stamps.py",
        ]
        assert any("raytx reload" in advice["do"] for advice in status["advice"])
        send_signal(client.deployment.server_pids()["gcs_server"], signal.SIGKILL)
        assert stamp() == "first blue"

        data.with_name("office.py").write_text(APP.replace("version=1", "version=2"))
        copies = set((data / "code").iterdir())
        refused = raytx(data, "reload", expect=2)
        assert "saga send version 1" in json.dumps(refused)
        assert set((data / "code").iterdir()) == copies
        assert stamp() == "first blue"

        # Simulate a transaction that begins after the command's own check.
        monkeypatch.setattr(reload, "_check", lambda *_: None)
        renamed = APP.replace('name="stamp"', 'name="frank", operation="stamp"')
        data.with_name("office.py").write_text(renamed)
        with pytest.raises(DefiniteError, match=r"old code keeps running: .* 'stamp' was removed"):
            reload.reload_code(DataDirectory(data))
        assert stamp() == "first blue"

        precision = "import decimal\ndecimal.getcontext().prec = 12\n"
        data.with_name("office.py").write_text(precision + APP.replace("first", "second"))
        assert raytx(data, "reload")["reloaded"]
        assert stamp() == "second red"
        assert DataDirectory(data).record().input_rules.decimals["prec"] == 12
        closed.touch()
        assert waiting.outcome(WAIT_S).results == {"stamp": {"stamp": "second red"}}
    status = raytx(data, "status")
    assert status["code"]["changed"] == []
    assert status["healthy"]
