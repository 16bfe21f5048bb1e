"""The Python of README and guide as a user runs it, in an empty directory, with its output."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

from integration.shop import running

ROOT = Path(__file__).resolve().parents[2]
PAGES = (ROOT / "README.md").read_text() + (ROOT / "docs/tutorial/first-saga.md").read_text()
RUN_S_MAX = 150
BLOCK = re.compile(r"^```(\w+)\n(.*?)^```$", re.MULTILINE | re.DOTALL)


def blocks(language: str) -> list[str]:
    return [text for found, text in BLOCK.findall(PAGES) if found == language]


def files() -> dict[str, str]:
    """Return the Python blocks by the name in their first line."""
    named = {}
    for text in blocks("python"):
        name = text.partition("\n")[0].removeprefix("# ")
        if re.fullmatch(r"\w+\.py", name):
            named[name] = text
    return named


def runs() -> dict[str, list[str]]:
    """Return what each script prints, from the console blocks that begin with `$ python NAME`."""
    shown = {}
    for text in blocks("console"):
        command, *output = text.splitlines()
        if command.startswith("$ python "):
            shown[command.removeprefix("$ python ")] = output
    return shown


def write_files(where: Path) -> None:
    for name, text in files().items():
        (where / name).write_text(text)


def run(script: str, where: Path) -> list[str]:
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("RAY_", "PYTHONPATH"))
    }
    ended = subprocess.run(
        [sys.executable, script],
        cwd=where,
        env=environment,
        capture_output=True,
        text=True,
        timeout=RUN_S_MAX,
        check=False,
    )
    assert ended.returncode == 0, ended.stderr
    return ended.stdout.splitlines()


def test_the_readme_has_both_scripts_and_says_what_they_print() -> None:
    assert files().keys() == {"order.py", "trips.py", "travel.py", "cards.py"}
    assert runs().keys() == {"order.py", "travel.py"}
    assert all(runs().values())


def test_placing_an_order_prints_what_the_readme_shows_and_again_the_same(
    head: None, tmp_path: Path
) -> None:
    write_files(tmp_path)
    assert run("order.py", tmp_path) == runs()["order.py"]
    # On a deployment that runs already, which knows the keys
    with running(tmp_path / "shop-data", "raytx.actors.shop:app"):
        assert run("order.py", tmp_path) == runs()["order.py"]


def test_a_service_and_saga_of_ones_own_print_what_the_readme_shows(tmp_path: Path) -> None:
    write_files(tmp_path)
    assert run("travel.py", tmp_path) == runs()["travel.py"]
