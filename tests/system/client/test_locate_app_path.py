"""Finds the import path of a program's app, or explains what to pass instead."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from integration.user_programs import run as run_program
from polling import WAIT_S
from raytx import DefiniteError, connect
from raytx.checkers.list_append import app as lists
from raytx.client.locate import named_app

SHOP = """
from raytx import DefiniteError
from raytx.checkers.list_append import app as lists
from raytx.application.app import App
from raytx.client.locate import named_app
app = App(services=lists.services, flows=lists.flows)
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
        timeout=WAIT_S,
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
        ("App(services=[], flows=[])", ""),
    ],
)
def test_an_app_is_found_in_the_running_script(tmp_path: Path, app: str, attribute: str) -> None:
    (tmp_path / "shop.py").write_text(SHOP + TELL.format(app=app))
    assert told(tmp_path, "shop.py") == (
        f"shop:{attribute} True" if attribute else "E_CONFIG False"
    )


def test_an_app_is_found_in_a_module_run_with_dash_m(tmp_path: Path) -> None:
    (tmp_path / "stores").mkdir()
    (tmp_path / "stores" / "shop.py").write_text(SHOP + TELL.format(app="app"))
    assert told(tmp_path, "-m", "stores.shop") == "stores.shop:app True"


@pytest.mark.parametrize("way", ["-c", "-"])
def test_an_app_without_a_file_cannot_be_imported_by_other_processes(
    tmp_path: Path, way: str
) -> None:
    text = SHOP + TELL.format(app="app")
    assert told(tmp_path, *((way, text) if way == "-c" else (way,)), given=text) == "E_CONFIG True"


def test_an_imported_app_is_named_by_the_module_that_defines_it(tmp_path: Path) -> None:
    assert named_app(lists) == ("raytx.checkers.list_append:app", lists)
    (tmp_path / "shop.py").write_text(SHOP)
    (tmp_path / "driver.py").write_text(
        "from shop import DefiniteError, app, named_app\n" + TELL.format(app="app")
    )
    assert told(tmp_path, "driver.py") == "shop:app True"


@pytest.mark.parametrize("app", [7, ["shop:app"], lists.services])
def test_an_object_that_is_not_an_app_is_refused(app: object) -> None:
    with pytest.raises(DefiniteError, match="E_CONFIG: app: must be an App or a string"):
        connect("nowhere", app=app)  # type: ignore[arg-type]


def test_a_module_that_connects_on_import_gets_advice_to_add_a_main_guard(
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


def test_an_app_is_named_after_its_module_but_known_under_its_importers(tmp_path) -> None:
    files = {
        "factory": "from raytx import App\ndef create(): return App(flows=[])",
        "process": "from factory import create\napp, other = create(), create()",
        "web": "from process import app",
        "worker": "from process import app",
    }
    for name, text in files.items():
        (tmp_path / f"{name}.py").write_text(text)
    program = """
import web
from raytx.client.locate import named_app
from raytx.application.app import same_app
path = named_app(web.app)[0]
print(path, *(same_app(path, one) for one in ("worker:app", "process:other", "gone:app")))
"""
    assert run_program(tmp_path, "-c", program) == ["process:app True False False"]
