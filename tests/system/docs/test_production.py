"""systemd accepts the manual's unit."""

import re
import shutil
import subprocess
import sys

import pytest

from manual import block_with

pytestmark = pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd")
UNIT = block_with("[Service]").replace("/opt/shop/venv", sys.prefix)


def complaints(unit, folder):
    path = folder / "shop.service"
    path.write_text(unit)
    command = ["systemd-analyze", "verify", path]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    # A misspelt option is only a warning, and the machine's other units may have their own.
    return done.returncode, [line for line in done.stderr.splitlines() if path.name in line]


def test_the_unit_is_valid(tmp_path):
    assert complaints(UNIT, tmp_path) == (0, [])


def test_the_unit_is_valid_with_the_lines_for_ray(tmp_path):
    lines = block_with("ExecReload=").replace("/opt/shop/venv", sys.prefix)
    assert complaints(re.sub("ExecStart=.*\n", lines, UNIT), tmp_path) == (0, [])


def test_a_misspelt_option_is_noticed(tmp_path):
    assert complaints(UNIT.replace("RestartSec", "RestarSec"), tmp_path)[1]
