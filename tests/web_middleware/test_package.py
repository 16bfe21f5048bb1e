"""The package `raytx-web` needs nothing but the app's own ORM and driver."""

import ast
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

import raytx

WEB = Path(__file__).parents[2] / "web"
PACKAGE = WEB / "raytx_web"
LINKED = ("hazards", "lending")
OF_THE_APP = {"asgiref", "django", "psycopg", "sqlalchemy"}
OF_EXTRAS = {"cryptography"}


def foreign_imports(source: str, depth: int = 1) -> set[str]:
    """Return what a module imports from outside its package, the standard library and ORMs."""
    names = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            names |= {alias.name.partition(".")[0] for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and not 1 <= node.level <= depth:
            names.add("." * node.level or node.module.partition(".")[0])
    return names - sys.stdlib_module_names - OF_THE_APP - OF_EXTRAS


def test_nothing_is_imported_from_raytx_or_its_dependencies():
    paths = [path for folder in (".", *LINKED) for path in (PACKAGE / folder).rglob("*.py")]
    found = {
        path: foreign_imports(path.read_text(), len(path.relative_to(PACKAGE).parts))
        for path in paths
    }
    assert len(found) > 50
    # The linked folders are part of raytx too, so only the others may name their package.
    for path in PACKAGE.glob("compatibility/*.py"):
        found[path].discard("raytx_web")
    assert {name: names for name, names in found.items() if names} == {}


@pytest.mark.parametrize(
    "source",
    ["import raytx.lending", "from ..actors import a", "def f():\n  from msgspec import a"],
)
def test_a_foreign_import_is_caught(source):
    assert foreign_imports(source)


def test_both_packages_have_the_same_lending_and_version():
    project = tomllib.loads((WEB / "pyproject.toml").read_text())["project"]
    assert all((PACKAGE / name).samefile(WEB.parent / "raytx" / name) for name in LINKED)
    assert project["version"] == raytx.__version__
    assert project["dependencies"] == []


def test_the_package_can_be_imported_without_any_other():
    subprocess.run([sys.executable, "-S", "-c", "import raytx_web"], cwd=WEB, check=True)
