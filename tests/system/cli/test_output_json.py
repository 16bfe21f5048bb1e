"""With `--json`, standard output has only the result, whatever the app prints."""

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from typer.testing import CliRunner

from polling import WAIT_S
from raytx import connect
from raytx.cli.main import cli

APP = """
from pydantic import BaseModel, model_validator
from raytx import App, Flow, SerializableService, State, Tx

class Word(BaseModel):
    text: str

    @model_validator(mode="after")
    def report(self):
        print("debug output")
        return self

class Echo(SerializableService):
    name = "echo"

    def transact_say(self, state: State, request: Word) -> Word:
        return request

    def query_repeat(self, state: State, request: Word) -> Word:
        return request

async def run(tx: Tx, word: Word) -> None:
    await tx.step(echo.transact_say, word)

echo = Echo()
say = Flow(name="say", input=Word, run=run, services=[echo], example=lambda n: {"text": "a"})
app = App(services=[echo], flows=[say])
"""


@pytest.fixture(autouse=True)
def talkative_app(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    (tmp_path / "talkative.py").write_text(APP)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield
    sys.modules.pop("talkative", None)


def json_of(*command: str, stdin: str = "") -> dict:
    ran = CliRunner().invoke(cli, [*command, "--json"], input=stdin)
    assert (ran.exit_code, "debug output" in ran.stderr) == (0, True), ran.output
    return json.loads(ran.stdout)


def test_the_report_of_a_test_run_can_be_parsed() -> None:
    assert json_of("test", "talkative:say", "--only", "simulator", "--seeds", "1")["ok"]


def test_outcomes_and_answers_can_be_parsed() -> None:
    word = '{"text": "a"}'
    with connect("raytx-data", app="talkative:app", in_process=True):
        assert json_of("submit", "-", stdin=word)["committed"] == 1
        assert "a" in json_of("query", "echo", "repeat", word).values()


@pytest.mark.parametrize(
    "command",
    [
        ("test", "talkative:say", "--only", "contract"),
        ("load", "--workload", "talkative:say", "--orders", "1", "--dry-run"),
    ],
)
def test_child_processes_and_c_libraries_cannot_break_the_result(tmp_path, command) -> None:
    noise = "import ctypes, os\nos.system('echo from a child')\nctypes.CDLL(None).puts(b'from C')"
    (tmp_path / "talkative.py").write_text(noise + APP)
    command = [sys.executable, "-m", "raytx.cli.main", *command, "--json"]
    ran = subprocess.run(command, capture_output=True, text=True, check=True, timeout=WAIT_S)
    assert isinstance(json.loads(ran.stdout), dict)
    assert {"from a child", "from C"} <= set(ran.stderr.splitlines())
