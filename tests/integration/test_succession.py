"""Commands that keep running switch to the models of a new release."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx2
import pytest

from integration.releases import WAIT_S_MAX, Releases

pytestmark = pytest.mark.slow

NEW_FIELD = (
    ("import BaseModel", "import BaseModel, Field"),
    ('key: str = "k"', 'key: str = "k"\n    coupon: str = Field("", alias="couponCode")'),
)
NEEDS_VARIABLE = 'assert "LACKS_VARIABLE" not in os.environ, "a variable is missing"'
PROGRAM = """
import sys
from raytx import connect
with connect("data", app="counters:app", in_process=True) as client:
    for key in sys.argv[1:]:
        assert client.submit("both", {}, key=key).applied().answer().committed
"""


@pytest.fixture
def releases(tmp_path: Path) -> Releases:
    found = Releases(tmp_path, tmp_path / "data", "counters")
    found.write(1)
    return found


@contextmanager
def running(releases: Releases, *words: str) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-m", "raytx.cli.main", *words, "--data", releases.data]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    environment = os.environ | {"LACKS_VARIABLE": "1"}
    with subprocess.Popen(command, env=environment, text=True, **pipes) as process:
        try:
            yield process
        finally:
            process.terminate()


def test_the_feed_prints_each_commit_once_with_the_deployed_models(releases: Releases) -> None:
    def commit(*keys: str) -> None:
        command = [sys.executable, "-c", PROGRAM, *keys]
        subprocess.run(command, cwd=releases.folder, check=True, timeout=WAIT_S_MAX)

    commit("a")
    with running(releases, "changes", "--follow") as feed:
        lines = map(json.loads, feed.stdout)
        assert next(lines)["key"] == "a"
        releases.write(2, "", *NEW_FIELD)
        commit("b", "c")
        for key in "bc":
            change = next(lines)
            assert (change["key"], change["input"]) == (key, {"key": "k", "couponCode": ""})
            assert "reformatted" not in change

        releases.write(3, NEEDS_VARIABLE)
        commit("d")
        assert next(lines)["key"] == "d"
        assert "a variable is missing" in next(one for one in feed.stderr if "keeps" in one)


def test_the_server_accepts_a_new_field_and_outlives_code_that_it_cannot_load(releases) -> None:
    releases.up("--shards", "1")
    try:
        with running(releases, "serve", "--port", "0") as server:
            url = re.search(r"http://\S+", server.stdout.readline())[0]

            def submit(key: str, **body: str) -> int:
                return httpx2.post(
                    f"{url}v1/sagas/both/transactions?wait=60",
                    json=body,
                    headers={"Idempotency-Key": key},
                    timeout=WAIT_S_MAX,
                    trust_env=False,
                ).status_code

            releases.write(2, NEEDS_VARIABLE, *NEW_FIELD)
            releases.raytx("reload")
            assert "a variable is missing" in next(one for one in server.stderr if "keeps" in one)
            assert submit("a") == 201

            releases.write(3, "", *NEW_FIELD)
            releases.raytx("reload")
            assert url in server.stdout.readline()
            assert submit("b", couponCode="HALF") == 201
        assert server.returncode == 0
    finally:
        releases.raytx("down")
