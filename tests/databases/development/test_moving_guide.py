"""The guide's moving company passes its own tests, and its routes work against a deployment."""

import shlex
import subprocess
import sys
from contextlib import contextmanager
from importlib import import_module

import pytest
from starlette.testclient import TestClient

from databases.banks import new_database
from integration.user_programs import run
from manual import EXAMPLES, block_with, write_examples
from polling import until
from raytx import TransactionQuery
from raytx.testing.postgres_server import PostgresServer

MODULES = ("moving", "moving_api", "moving_fakes", "moving_office", "moving_providers")
MOVE = {"card": "visa", "street": "Mill Lane", "depots": ["empty", "south"]}
# This fake notes each request, and holds it back for as long as a file has the name of its path.
GATED_FAKE = """

from pathlib import Path

answer_at_once = answer


async def answer(request):
    name = request.url.path.removeprefix("/")
    Path(f"{name}.arrived").touch()
    while Path(f"{name}.held").exists():
        await asyncio.sleep(0.02)
    with Path("answered").open("a") as answered:
        print(name, file=answered)
    return await answer_at_once(request)
"""


@pytest.fixture(scope="module")
def default_server(postgres_installed):
    with PostgresServer(fsync="off") as started:
        yield started


@pytest.fixture
def folder(tmp_path, monkeypatch):
    write_examples(tmp_path)
    monkeypatch.setenv("PROVIDERS_URL", "http://fake")
    return tmp_path


@pytest.fixture
def web(default_server, folder, monkeypatch):
    """The routes, without a deployment. They give up after 1 s instead of 10 s."""
    url = new_database(default_server, block_with("-- moving.sql"))
    monkeypatch.setenv("RAYTX_DATA", url)
    monkeypatch.setenv("RAYTX_OFFICE_URL", url)
    assert "timeout(10)" in EXAMPLES["moving_api"]
    (folder / "moving_api.py").write_text(EXAMPLES["moving_api"].replace("out(10)", "out(1)"))
    (folder / "moving_fakes.py").write_text(EXAMPLES["moving_fakes"] + GATED_FAKE)
    monkeypatch.chdir(folder)
    monkeypatch.syspath_prepend(folder)
    with TestClient(import_module("moving_api").api) as client:
        yield client
    for name in MODULES:
        del sys.modules[name]


def command(fragment: str) -> list[str]:
    """Return the guide's raytx command with this fragment, as arguments for Python."""
    (line,) = (line for line in block_with(fragment).splitlines() if fragment in line)
    return ["-m", "raytx.cli.main", *shlex.split(line.removesuffix("&"))[2:]]


@contextmanager
def deployment():
    with subprocess.Popen([sys.executable, *command("--app moving:app")]) as up:
        try:
            yield
        finally:
            up.terminate()


def repeated(web, method, path, **options):
    """Repeat a request while it gets 503, as the guide asks of callers."""
    responses = []

    def is_answered():
        responses.append(web.request(method, path, **options))
        return responses[-1].status_code != 503

    until(is_answered)
    return responses[-1]


def post(web, path, **options):
    return repeated(web, "POST", path, **options).status_code


def shown(web, move):
    return repeated(web, "GET", f"/moves/{move}").json()


def place_and_await_approval(web, move):
    assert post(web, "/moves", json=MOVE | {"id": move}) == 202
    until(lambda: shown(web, move), {"status": "OPEN", "reason": None, "awaits_approval": True})


def states(web, key):
    found = web.app.state.client.transactions(TransactionQuery(key=key)).answer()
    return [one.state for one in found]


@pytest.mark.usefixtures("postgres_installed")
def test_the_scenarios_pass(folder):
    assert "4 passed" in run(folder, "-m", "pytest", "test_moving.py")[-1]


@pytest.mark.usefixtures("postgres_installed")
def test_the_scenario_of_the_cancel_fails_without_turns(folder):
    take = "    await turns.take(tx, move.id)\n"
    (folder / "moving.py").write_text(EXAMPLES["moving"].replace(take, ""))
    program = [sys.executable, "-m", "pytest", "test_moving.py"]
    ended = subprocess.run(program, cwd=folder, capture_output=True, text=True, check=False)
    assert "FAILED test_moving.py::test_a_cancel_right_after" in ended.stdout
    assert "NOT_CAPTURED" in ended.stdout
    assert "1 failed, 3 passed" in ended.stdout


def test_the_app_passes_a_strict_test(default_server, folder):
    words = [*command("raytx test moving:app"), "--postgres", default_server.url]
    program = [sys.executable, *words]
    ended = subprocess.run(program, cwd=folder, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert ended.stderr.endswith(block_with("raytx test moving:app").partition("[...]\n")[2])


def test_the_routes_start_first_and_show_each_way_to_abort(web):
    assert web.post("/moves", json=MOVE | {"id": "m1"}).status_code == 503
    assert web.get("/moves/m1").status_code == 503
    with deployment():
        place_and_await_approval(web, "m1")
        assert post(web, "/moves", json=MOVE | {"id": "m1", "card": "other"}) == 409
        assert post(web, "/moves/m2/cancel") == 404
        assert post(web, "/moves/m2/verdict?approved=true") == 404
        place_and_await_approval(web, "m2")
        assert post(web, "/moves", json=MOVE | {"id": "m3", "depots": ["empty"]}) == 202
        assert post(web, "/moves/m1/cancel") == 202
        assert post(web, "/moves/m2/verdict?approved=false") == 202
        for move, reason in {"m1": "E_CANCELLED", "m2": "REJECTED", "m3": "NO_VAN"}.items():
            aborted = {"status": "NOT_BOOKED", "reason": reason, "awaits_approval": False}
            until(lambda move=move: shown(web, move), aborted)
        assert states(web, "cancel/m1") == []


def test_a_cancel_right_after_the_approval_waits_for_the_capture(web, folder):
    (folder / "captures.held").touch()
    with deployment():
        place_and_await_approval(web, "m1")
        assert post(web, "/moves/m1/verdict?approved=true") == 202
        until((folder / "captures.arrived").exists)
        until(lambda: shown(web, "m1")["status"], "BOOKED")
        assert [post(web, "/moves/m1/cancel"), post(web, "/moves/m1/cancel")] == [202, 202]
        show = "-m", "raytx.cli.main", "show", "cancel/m1"
        until(lambda: "has the turn at 'm1'" in "\n".join(run(folder, *show)))
        assert states(web, "cancel/m1") == ["preparing"]
        assert states(web, "book/m1") == ["committing"]
        assert not (folder / "refunds.arrived").exists()
        (folder / "captures.held").unlink()
        until(lambda: states(web, "cancel/m1"), ["committed"])
        assert shown(web, "m1")["status"] == "CANCELLED"
    answered = (folder / "answered").read_text().split()
    assert answered[-3:] == ["captures", "refunds", "releases"]
