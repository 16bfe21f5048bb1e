"""A write into a copy of the code fails, and files that get there anyway are never deleted."""

import os
import subprocess
import sys
import zipfile
from io import BytesIO
from pathlib import Path

import pytest

from raytx.app_code.import_path import CODE_PATH, join_paths
from raytx.deploy.code_copy import duplicate_code, entries_of, pack_code, remove_other_code
from system.deploy.copied_projects import APP, deploy, lay_out

FILES = {"shop/__init__.py": APP, "shop/rates.db": "", "shop/texts/a.txt": "a", "media/old": ""}
REFUSED = [
    "open(base / 'new', 'w')",
    "open(base / 'shop/texts/a.txt', 'a')",
    "open(base / 'shop/texts/a.txt', 'r+')",
    "os.open(os.fsencode(base / 'new'), os.O_CREAT)",
    "(base.parent / 'new').touch()",
    "os.makedirs(base / 'uploads/2027', exist_ok=True)",
    "os.mkdir('new', dir_fd=os.open(base, os.O_RDONLY))",
    "os.rename(outside / 'file', base / 'new')",
    "os.rename(base / 'shop/texts', outside / 'texts')",
    "os.link(outside / 'file', base / 'new')",
    "os.symlink(outside, base / 'new')",
    "os.truncate(base / 'shop/texts/a.txt', 0)",
    "shutil.copy(outside / 'file', base)",
    "shutil.move(outside / 'file', base)",
    "shutil.rmtree(base / 'shop/texts')",
    "tempfile.TemporaryFile(dir=base)",
    "tempfile.NamedTemporaryFile(dir=base)",
    "tempfile.mkdtemp(dir=base)",
    "logging.FileHandler(base / 'shop.log')",
    "sqlite3.connect(base / 'db.sqlite3')",
    "sqlite3.connect(f'file:{base}/shop/rates.db?cache=shared', uri=True)",
]
ALLOWED = [
    "(base / 'shop/texts/a.txt').read_text()",
    "(base / 'media/new').write_text('kept')",
    "(base / 'shop/texts').mkdir(exist_ok=True)",
    "(base / 'absent').unlink(missing_ok=True)",
    "shutil.copy(base / 'shop/texts/a.txt', outside)",
    "os.fdopen(os.dup(2), 'w').close()",
    "sqlite3.connect(':memory:')",
    "sqlite3.connect(f'file:{base}/shop/rates.db?mode=ro', uri=True)",
]
PROGRAM = """
import logging, os, pathlib, shutil, sqlite3, sys, tempfile
from raytx.application.app import load_app

load_app("shop:app")
base = pathlib.Path(sys.modules["shop"].__file__).absolute().parents[1]
outside = pathlib.Path(sys.argv[1])
for statement in sys.argv[2:]:
    try:
        exec(statement)
    except PermissionError as error:
        assert "lost with a later deploy" in str(error)
        print(statement)
"""


@pytest.fixture
def project(tmp_path: Path) -> Path:
    return lay_out(tmp_path / "project", FILES)


def files_in(folder: Path) -> dict[str, str]:
    return {path.name: path.read_text() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize("on_cluster", [False, True])
def test_only_writes_into_the_copy_fail(tmp_path: Path, project: Path, on_cluster: bool) -> None:
    (entry,) = entries_of(tmp_path / "data", deploy(tmp_path / "data", "shop:app", project))
    outside = lay_out(tmp_path / "outside", {"file": ""})
    refused = [one for one in REFUSED if not (on_cluster and "base.parent" in one)]
    environment = os.environ | {
        CODE_PATH: os.curdir if on_cluster else join_paths([entry]),
        "PYTHONDONTWRITEBYTECODE": "",
        "PYTHONPYCACHEPREFIX": "",
    }
    printed = subprocess.check_output(
        [sys.executable, "-P", "-c", PROGRAM, outside, *refused, *ALLOWED],
        cwd=entry if on_cluster else outside,
        env=environment,
        text=True,
    )
    assert printed.splitlines() == refused
    assert (project / "media/new").read_text() == "kept"
    assert list(Path(entry).glob("shop/__pycache__/*.pyc"))


@pytest.mark.parametrize("removal", ["removed", "repaired"])
def test_added_and_changed_files_outlive_their_copy(tmp_path: Path, project: Path, removal) -> None:
    data = tmp_path / "data"
    code = deploy(data, "shop:app", project)
    (entry,) = entries_of(data, code)
    lay_out(Path(entry), {"invoices/1.txt": "40.00", "shop/rates.db": "changed"})
    if removal == "removed":
        remove_other_code(data)
        assert not Path(entry).exists()
    else:
        assert deploy(data, "shop:app", project).digest == code.digest
        assert Path(entry, "shop/rates.db").read_text() == ""
        remove_other_code(data)
    assert files_in(data / "rescued") == {"1.txt": "40.00", "rates.db": "changed"}
    assert len(list((data / "rescued").iterdir())) == 1
    assert (project / "media/old").exists()


def test_a_new_link_does_not_replace_a_written_file(tmp_path: Path, project: Path) -> None:
    (entry,) = entries_of(tmp_path / "data", deploy(tmp_path / "data", "shop:app", project))
    Path(entry, "db.sqlite3").write_text("orders")
    (project / "db.sqlite3").touch()
    deploy(tmp_path / "data", "shop:app", project)
    assert Path(entry, "db.sqlite3").read_text() == "orders"


def test_a_copy_that_the_app_has_changed_can_be_backed_up(tmp_path: Path, project: Path) -> None:
    data = tmp_path / "data"
    code = deploy(data, "shop:app", project)
    (entry,) = entries_of(data, code)
    Path(entry, "invoice.txt").write_text("40.00")
    Path(entry, "shop/rates.db").unlink()
    os.mkfifo(Path(entry, "pipe"))
    duplicate_code(data, tmp_path / "backup", code.digest)
    assert files_in(tmp_path / "backup")["invoice.txt"] == "40.00"
    with zipfile.ZipFile(BytesIO(pack_code(data, code))) as packed:
        assert {Path(name).name for name in packed.namelist()} == {
            "code.json",
            "__init__.py",
            "a.txt",
        }
