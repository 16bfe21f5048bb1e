"""The import path of the app that a program names, or what to write instead."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from raytx.actors.bank import app as bank
from raytx.orchestrator import DefiniteError, connect
from raytx.orchestrator.client.locate import named_app

SHOP = """
from raytx import DefiniteError
from raytx.actors.bank import app as bank
from raytx.orchestrator.runtime.app import App
from raytx.orchestrator.client.locate import named_app
app = App(services=bank.services, sagas=bank.sagas)
"""
TELL = """
try:
    path, found = named_app({app})
    print(path, found is app)
except DefiniteError as error:
    print(error.code, "a file of their own" in error.message)
"""


def told(where: Path, *arguments: str, given: str | None = None) -> str:
    ended = subprocess.run(
        [sys.executable, *arguments],
        cwd=where,
        input=given,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert ended.returncode == 0, ended.stderr
    return ended.stdout.strip()


@pytest.mark.parametrize(
    ("app", "attribute"),
    [
        ("app", "app"),
        ("'shop:app'", "app"),
        ("'__main__:app'", "app"),
        ("App(services=[], sagas=[])", ""),
    ],
)
def test_an_app_in_the_script_that_runs(tmp_path: Path, app: str, attribute: str) -> None:
    (tmp_path / "shop.py").write_text(SHOP + TELL.format(app=app))
    assert told(tmp_path, "shop.py") == (
        f"shop:{attribute} True" if attribute else "E_CONFIG False"
    )


def test_an_app_in_a_module_that_is_run(tmp_path: Path) -> None:
    (tmp_path / "stores").mkdir()
    (tmp_path / "stores" / "shop.py").write_text(SHOP + TELL.format(app="app"))
    assert told(tmp_path, "-m", "stores.shop") == "stores.shop:app True"


@pytest.mark.parametrize("way", ["-c", "-"])
def test_an_app_without_a_file_cannot_be_imported_by_others(tmp_path: Path, way: str) -> None:
    text = SHOP + TELL.format(app="app")
    assert told(tmp_path, *((way, text) if way == "-c" else (way,)), given=text) == "E_CONFIG True"


def test_an_app_of_another_module_is_named_by_the_one_that_made_it(tmp_path: Path) -> None:
    assert named_app(bank) == ("raytx.actors.bank:app", bank)
    (tmp_path / "shop.py").write_text(SHOP)
    (tmp_path / "driver.py").write_text(
        "from shop import DefiniteError, app, named_app\n" + TELL.format(app="app")
    )
    assert told(tmp_path, "driver.py") == "shop:app True"


@pytest.mark.parametrize("app", [7, ["shop:app"], bank.services])
def test_what_is_no_app_is_refused(app: object) -> None:
    with pytest.raises(DefiniteError, match="E_CONFIG: app: must be an App or a string"):
        connect("nowhere", app=app)  # type: ignore[arg-type]


def test_a_module_that_drives_its_app_when_it_is_imported_is_told_to_guard_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "unguarded.py").write_text(
        f"{SHOP}\nfrom raytx import connect\nconnect('data', app=app)\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.chdir(tmp_path)
    with pytest.raises(
        DefiniteError,
        match=r'unguarded calls connect\(\) when it is imported.*if __name__ == "__main__":',
    ):
        connect("data", app="unguarded:app")
    assert not (tmp_path / "data").exists()
