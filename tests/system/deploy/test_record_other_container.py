"""A deployment as another container on the same volume sees it."""

import subprocess
import sys

from containers import NEW_CONTAINER, needs_containers
from polling import WAIT_S
from raytx import connect
from system.client import club

PROGRAM = """
import sys, raytx
from typer.testing import CliRunner
from raytx.cli.main import cli

data = sys.argv[1]
for options in {}, {"start": False}:
    try:
        raytx.connect(data, **options)
    except raytx.DefiniteError as error:
        print(error)
for command in ["status"], ["reload"], ["down"], ["down", "--drain"]:
    print(CliRunner().invoke(cli, [*command, "--data", data]).stderr.strip())
"""


@needs_containers
def test_every_way_in_says_how_to_reach_the_deployment(tmp_path):
    with connect(tmp_path, app=club.app, in_process=True) as client:
        command = [*NEW_CONTAINER, sys.executable, "-c", PROGRAM, tmp_path]
        said = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=True)
        assert client.submit("join", {}).outcome(WAIT_S).committed
    lines = said.stdout.splitlines()
    assert len(lines) == 6
    for line in lines:
        assert "is running in another container" in line
        assert "raytx serve" in line
