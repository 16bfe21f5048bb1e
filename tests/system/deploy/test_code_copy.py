"""The contents of a deployment's copy of the app's code, for various project layouts.

Each project is copied and all its files are changed. Then a process that imports like an actor
reports what it reads.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import zipfile
from io import BytesIO
from pathlib import Path
from types import SimpleNamespace

import pytest

from raytx import App
from raytx.app_code.import_path import source_file_of
from raytx.deploy import code_copy
from raytx.deploy.code_copy import (
    BYTES_MAX,
    add_deployed_code,
    entries_of,
    read_code,
    remove_other_code,
)
from raytx.errors import DefiniteError
from raytx.storage.data_directory import DataDirectory
from system.deploy.copied_projects import APP, deploy, lay_out
from system.deploy.small_deployment import SmallDeployment

# Each project has its files, import path entries, app, and the expression that an actor evaluates.
PROJECTS = {
    "a module beside others": (
        {"shop.py": APP + "TEXT = 'old'", "letters.txt": "old"},
        [""],
        "shop:app",
        "__import__('shop').TEXT",
    ),
    "a module that a function imports": (
        {
            "shop.py": APP + "def text():\n    from prices import TEXT\n    return TEXT",
            "prices.py": "TEXT = 'old'",
        },
        [""],
        "shop:app",
        "__import__('shop').text()",
    ),
    "a plugin that is named in a text": (
        {
            "shop.py": APP
            + "import importlib\ndef text(name):\n"
            + "    return importlib.import_module(f'plugins.{name}').TEXT",
            "plugins/__init__.py": "",
            "plugins/paper.py": "TEXT = 'old'",
        },
        [""],
        "shop:app",
        "__import__('shop').text('paper')",
    ),
    "a package with data": (
        {"shop/__init__.py": "", "shop/main.py": APP, "shop/letters/hello.txt": "old"},
        [""],
        "shop.main:app",
        (
            "(__import__('pathlib').Path(__import__('shop').__file__).with_name('letters')"
            " / 'hello.txt').read_text()"
        ),
    ),
    "a package that asks importlib for its data": (
        {"shop/__init__.py": APP, "shop/hello.txt": "old"},
        [""],
        "shop:app",
        "__import__('importlib.resources').resources.files('shop').joinpath('hello.txt').read_text()",
    ),
    "a folder without __init__": (
        {"shop/main.py": APP, "shop/parts/prices.py": "TEXT = 'old'"},
        [""],
        "shop.main:app",
        "__import__('shop.parts.prices').parts.prices.TEXT",
    ),
    "two import entries": (
        {"apps/shop.py": APP + "import prices", "lib/prices.py": "TEXT = 'old'"},
        ["apps", "lib"],
        "shop:app",
        "__import__('shop').prices.TEXT",
    ),
    "a package that is a link": (
        {
            "elsewhere/real/__init__.py": APP + "TEXT = 'old'",
            "apps/shop": Path("../elsewhere/real"),
        },
        ["apps"],
        "shop:app",
        "__import__('shop').TEXT",
    ),
}


def seen(data: Path, code: code_copy.DeployedCode, expression: str, *entries: Path) -> str:
    """Return what an actor reads; it imports from the copy first, then from the original."""
    path = os.pathsep.join([*entries_of(data, code), *map(str, entries), str(data / "stub")])
    # Use a stub, because only the app's own code matters here and raytx is slow to import.
    lay_out(data / "stub", {"raytx.py": "def App(services, sagas): ..."})
    command = [sys.executable, "-P", "-c", f"print({expression})"]
    done = subprocess.run(
        command, env=os.environ | {"PYTHONPATH": path}, capture_output=True, text=True, check=False
    )
    assert not done.returncode, done.stderr
    return done.stdout.strip()


@pytest.mark.parametrize("name", PROJECTS)
def test_actors_import_the_code_that_was_deployed(tmp_path: Path, name: str) -> None:
    files, folders, app, expression = PROJECTS[name]
    project = lay_out(tmp_path / "project", files)
    entries = [(project / folder).resolve() for folder in folders]
    code = deploy(tmp_path / "data", app, *entries)
    assert code.changed() == []
    for file in project.rglob("*"):
        if file.is_file() and file.suffix != ".pyc":
            # The new text has a different length. Otherwise Python would reuse the bytecode cached
            # in the same second.
            file.write_text(file.read_text().replace("old", "newer"))
    assert seen(tmp_path / "data", code, expression, *entries) == "old"
    assert code.changed()
    assert deploy(tmp_path / "data", app, *entries).digest != code.digest


def test_files_beside_the_code_are_reachable_through_dunder_file_but_not_copied(
    tmp_path: Path,
) -> None:
    project = lay_out(
        tmp_path / "home",
        {
            "pyproject.toml": "",
            "settings.toml": "here",
            "src/shop/__init__.py": APP,
            "src/other/big.txt": "x",
            "src/shop/.venv/pyvenv.cfg": "",
            "src/shop/.venv/lib.py": "",
            "src/shop/orders/deployment.json": "{}",
        },
    )
    code = deploy(project / "src" / "shop" / "data", "shop:app", project / "src")
    assert [file.source for file in code.files.values()] == [str(project / "src/shop/__init__.py")]
    assert (
        seen(
            project / "src" / "shop" / "data",
            code,
            (
                "(__import__('pathlib').Path(__import__('shop').__file__).parents[2]"
                " / 'settings.toml').read_text()"
            ),
            project / "src",
        )
        == "here"
    )


def test_the_code_copy_is_private_and_replaces_earlier_copies(tmp_path: Path) -> None:
    project = lay_out(tmp_path / "project", {"shop.py": APP})
    data = tmp_path / "data"
    first = deploy(data, "shop:app", project)
    modes = {
        path.stat().st_mode & 0o777 for path in (data / "code").rglob("*") if not path.is_symlink()
    }
    assert modes == {0o700, 0o600}
    (project / "shop.py").write_text(f"{APP}# new\n")
    second = deploy(data, "shop:app", project)
    remove_other_code(data, second.digest)
    assert read_code(data, first.digest) is None
    assert read_code(data, second.digest) == second


def test_files_beyond_the_copy_limit_are_linked_and_reported(tmp_path: Path) -> None:
    project = lay_out(tmp_path / "project", {"shop/__init__.py": APP, "shop/small.txt": "x"})
    with (project / "shop" / "model.bin").open("wb") as file:
        file.truncate(BYTES_MAX + 1)
    code = deploy(tmp_path / "data", "shop:app", project)
    assert sorted(Path(file.source).name for file in code.files.values()) == [
        "__init__.py",
        "small.txt",
    ]
    (warning,) = code.warnings
    assert "model.bin" in warning
    assert "64 MiB" in warning
    assert seen(
        tmp_path / "data",
        code,
        (
            "__import__('os').path.getsize("
            "__import__('os').path.dirname(__import__('shop').__file__) + '/model.bin')"
        ),
        project,
    ) == str(BYTES_MAX + 1)


def test_an_app_that_cannot_be_imported_leaves_no_copy(tmp_path: Path) -> None:
    project = lay_out(tmp_path / "project", {"shop.py": "import nothing_of_that_name"})
    with pytest.raises(DefiniteError, match="nothing_of_that_name"):
        deploy(tmp_path / "data", "shop:app", project)
    assert not (tmp_path / "data" / "code").exists()


def test_apps_that_ship_with_raytx_are_not_copied(tmp_path: Path) -> None:
    code = deploy(tmp_path / "data", "raytx.actors.shop:app", tmp_path)
    assert code.entries == []
    assert code.files == {}
    assert code.sagas


def test_an_error_names_the_original_file_and_not_the_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    project = lay_out(tmp_path / "project", {"shop.py": APP, "beside.py": ""})
    code = deploy(tmp_path / "data", "shop:app", project)
    (entry,) = entries_of(tmp_path / "data", code)
    monkeypatch.setenv("RAYTX_CODE_PATH", entry)
    assert source_file_of(f"{entry}/shop.py") == str(project / "shop.py")
    for other in (f"{entry}/beside.py", "/elsewhere/shop.py", "<string>"):
        assert source_file_of(other) == other


def test_a_restored_directory_uses_its_code_copy_if_the_app_is_not_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    project = lay_out(tmp_path / "project", {"restored_shop.py": APP})
    code = deploy(tmp_path / "data", "restored_shop:app", project)
    directory = DataDirectory(tmp_path / "data")
    SmallDeployment(directory.path, code=code.digest).stop()
    monkeypatch.setattr(sys, "path", [str(project), *sys.path])
    assert add_deployed_code(directory, "restored_shop:app") == ""
    monkeypatch.setattr(sys, "path", sys.path[1:])
    shutil.rmtree(project)
    assert code.changed() == []
    assert add_deployed_code(directory, "restored_shop:app") == code.digest
    assert sys.path[-1] == entries_of(directory.path, code)[-1]
    assert add_deployed_code(DataDirectory(tmp_path / "new"), "no_such_shop:app") == ""


KEY = "-----BEGIN PRIVATE KEY-----\nplum"
PRIVATE = {
    "shop/.env": "KEY=plum",
    "shop/conf/.netrc": "plum",
    "shop/.aws/credentials": "plum",
    "shop/conf/live.env": "KEY=plum",
    "shop/conf/client.p12": "plum",
    "shop/conf/id_rsa": KEY,
    "shop/account.json": f'{{"private_key": "{KEY}"}}',
}


def files_with_secrets(folder: Path) -> list[str]:
    files = (Path(top, name) for top, _, names in os.walk(folder) for name in names)
    return [one.name for one in files if not one.is_symlink() and b"plum" in one.read_bytes()]


@pytest.mark.parametrize("is_from_earlier_release", [False, True])
def test_private_files_are_found_by_the_app_but_not_stored(
    tmp_path, monkeypatch, is_from_earlier_release
):
    project = tmp_path / "project"
    public = {"shop/__init__.py": "", "shop/ca.pem": "-----BEGIN CERTIFICATE-----"}
    lay_out(project, public | PRIVATE)
    data = tmp_path / "data"
    data.mkdir()
    with monkeypatch.context() as patched:
        if is_from_earlier_release:
            patched.setattr(code_copy, "is_private", lambda _: False)
        found = SimpleNamespace(__name__="shop", __path__=[str(project / "shop")])
        patched.setattr(code_copy, "sys", SimpleNamespace(modules={"shop": found}, path=[]))
        code = code_copy.copy_code(data, App([], []))
    assert bool(files_with_secrets(data)) == is_from_earlier_release
    code_copy.duplicate_code(data, tmp_path / "backup", code.digest)
    assert files_with_secrets(tmp_path / "backup") == []
    for folder in data, tmp_path / "backup":
        (entry,) = entries_of(folder, code)
        assert {name: Path(entry, name).read_text() for name in PRIVATE} == PRIVATE
    with zipfile.ZipFile(BytesIO(code_copy.pack_code(data, code))) as packed:
        names = {Path(name).name for name in packed.namelist()}
    assert names == {"code.json", "__init__.py", "ca.pem"}
