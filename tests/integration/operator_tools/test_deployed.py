"""Commands and the console run the deployed copy of the code, whatever the app's files contain."""

import re
import subprocess
import sys
from pathlib import Path

import httpx2
import pytest

from child_processes import ChildProcess
from integration.releases import Releases
from needs import on_postgres
from polling import WAIT_S, until
from samples import sample

PROGRAM = """
import sys
from raytx import connect
with connect(sys.argv[1], app="counters:app", in_process=True) as client:
    assert client.submit("both", {}, key="first").applied().answer().committed
"""


def run_program(releases: Releases) -> None:
    command = [sys.executable, "-c", PROGRAM, releases.data]
    subprocess.run(command, cwd=releases.folder, check=True, timeout=WAIT_S)


@pytest.fixture(params=[*sample([], long=["directory"]), on_postgres("postgres")])
def releases(request: pytest.FixtureRequest, tmp_path: Path) -> Releases:
    is_postgres = request.param == "postgres"
    data = request.getfixturevalue("postgres_url") if is_postgres else tmp_path / "data"
    found = Releases(tmp_path, data, "counters")
    found.write(1)
    run_program(found)
    return found


def test_no_command_imports_undeployed_files(releases: Releases) -> None:
    releases.write(2, "os._exit(9)")
    assert releases.raytx("export", "out")["services"]["left"]["keys"] == 1
    assert releases.raytx("audit", "--app", "counters:app")["ok"]
    assert releases.raytx("list", "--flow", "ALONE")["transactions"] == []


def test_the_console_follows_a_deploy_and_keeps_its_sessions(releases: Releases) -> None:
    def post(browser: httpx2.Client, page: str, action: str, **fields: str) -> None:
        hidden = re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', browser.get(page).text)
        assert browser.post(action, data=dict(hidden) | fields).status_code == 303

    words = ["console", "--port", "0", "--new-token", "--data", releases.data]
    command = [sys.executable, "-m", "raytx.cli.main", *words]
    with ChildProcess(command, stdout=subprocess.PIPE, text=True) as console:
        try:
            url = re.search(r"http://\S+", console.stdout.readline())[0]
            token = (releases.place.path / "console.token").read_text()
            headers = {"Connection": "close"}
            with httpx2.Client(
                base_url=url, headers=headers, timeout=WAIT_S, trust_env=False
            ) as browser:
                post(browser, "/login", "/login", token=token, who="ann")
                ended = "; ".join(f"{name}={value}" for name, value in browser.cookies.items())
                post(browser, "/transactions", "/logout")
                post(browser, "/login", "/login", token=token, who="ann")
                assert "renamed" not in browser.get("/transactions").raise_for_status().text

                releases.write(2, "", ('name="alone"', 'name="renamed"'))
                run_program(releases)
                until(lambda: "renamed" in browser.get("/transactions").raise_for_status().text)
                assert browser.get("/transactions", headers={"Cookie": ended}).status_code == 303
        finally:
            console.terminate()
    assert console.returncode == 0
    assert (releases.place.path / "console.token").read_text() == token
