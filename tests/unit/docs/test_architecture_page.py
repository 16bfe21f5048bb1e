"""Every file and symbol that the architecture page mentions exists."""

from __future__ import annotations

import ast
import re

import pytest

from manual import ROOT

PAGE = (ROOT / "docs/contributing/architecture.md").read_text()


def test_the_code_tour_names_existing_files_and_their_definitions() -> None:
    tour = PAGE.partition("## One order through the code")[2].partition("\n## ")[0]
    files = [
        path for top in ("actors", "orchestrator", "raytx") for path in (ROOT / top).rglob("*.py")
    ]
    stops = re.findall(r"`([\w/]+\.py)`(?:: `(\w+)`)?", tour)
    assert any(name for _, name in stops)
    for file, name in stops:
        texts = [path.read_text() for path in files if path.as_posix().endswith(f"/{file}")]
        assert texts, file
        assert not name or any(f"def {name}(" in text for text in texts), (file, name)


@pytest.mark.parametrize("package", ["orchestrator/core", "actors/runtime/databases/protocol"])
def test_a_theory_of_operation_names_existing_methods(package: str) -> None:
    folder = ROOT / package
    methods = {
        (node.name, method.name)
        for path in folder.rglob("*.py")
        for node in ast.parse(path.read_text()).body
        if isinstance(node, ast.ClassDef)
        for method in node.body
        if isinstance(method, ast.FunctionDef)
    }
    named = re.findall(r"`([A-Z]\w+)\.(\w+)`", (folder / "__init__.py").read_text())
    assert named
    assert set(named) <= methods


def test_the_layout_lists_exactly_the_existing_packages() -> None:
    named = set(re.findall(r"`((?:orchestrator|actors|raytx)/\w+)/`", PAGE))
    assert named == {
        package.parent.relative_to(ROOT).as_posix()
        for top in ("orchestrator", "actors", "raytx")
        for package in (ROOT / top).glob("*/__init__.py")
        if not package.parent.is_symlink()
    }


def test_the_table_of_private_apis_names_existing_files() -> None:
    tops = ("actors", "orchestrator", "loadgen", "raytx", "web", "tests")
    files = [path.as_posix() for top in tops for path in (ROOT / top).rglob("*.py")]
    named = re.findall(r"`([\w/]+\.py)`", PAGE.partition("private APIs")[2])
    assert named
    assert [name for name in named if not any(file.endswith(f"/{name}") for file in files)] == []
