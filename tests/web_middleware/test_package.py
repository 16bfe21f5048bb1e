"""The package `raytx-web` needs nothing but the app's own ORM and driver."""

import ast
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

import raytx

WEB = Path(__file__).parents[2] / "web"
LENDING = WEB.parent / "raytx" / "lending"
OF_THE_APP = {"asgiref", "django", "psycopg", "sqlalchemy"}
OF_EXTRAS = {"cryptography"}


def foreign_imports(source: str) -> set[str]:
    """Return what a module imports from outside its folder, the standard library and the ORMs."""
    names = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            names |= {alias.name.partition(".")[0] for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.level != 1:
            names.add("." * node.level or node.module.partition(".")[0])
    return names - sys.stdlib_module_names - OF_THE_APP - OF_EXTRAS


@pytest.mark.parametrize("folder", [LENDING, WEB / "raytx_web"])
def test_nothing_is_imported_from_raytx_or_its_dependencies(folder):
    found = {path.name: foreign_imports(path.read_text()) for path in folder.glob("*.py")}
    assert len(found) > 5
    assert {name: names for name, names in found.items() if names} == {}


@pytest.mark.parametrize(
    "source",
    ["import raytx.lending", "from ..actors import a", "def f():\n  from msgspec import a"],
)
def test_a_foreign_import_is_caught(source):
    assert foreign_imports(source)


def test_both_packages_have_the_same_lending_and_version():
    project = tomllib.loads((WEB / "pyproject.toml").read_text())["project"]
    assert (WEB / "raytx_web" / "lending").resolve() == LENDING.resolve()
    assert (project["version"], project["dependencies"]) == (raytx.__version__, [])


def test_the_package_can_be_imported_without_any_other():
    subprocess.run([sys.executable, "-S", "-c", "import raytx_web"], cwd=WEB, check=True)
