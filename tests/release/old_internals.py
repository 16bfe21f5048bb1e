"""Keeps the previous release's tests from freezing the modules that were never public.

`.ci/previous` runs this on a tree that has the old tests and the present source. The core's own
tests call it directly, so they are deleted. Other tests test public behaviour, but may import a
constant or a class to patch. They get the name's present location.
"""

import ast
import re
import sys
from itertools import chain
from pathlib import Path

CORE = "raytx.orchestrator.core"
# The packages whose modules may move, and the folders in which their names are looked for.
FOLDERS = {
    CORE: ("orchestrator/core", "orchestrator/wire"),
    "raytx.actors.runtime": ("actors/runtime",),
    "raytx.orchestrator.storage.postgres": ("orchestrator/storage/postgres",),
    "raytx.orchestrator.transaction_log": ("orchestrator/transaction_log",),
    "raytx.admin": ("raytx/admin",),
    "raytx.deploy": ("raytx/deploy",),
    "raytx.lending": ("raytx/lending", "raytx/editions"),
    "raytx.loadgen": ("loadgen",),
    "raytx.testing": ("raytx/testing",),
    "raytx_web.lending": ("web/raytx_web/lending", "web/raytx_web/editions"),
}
_PACKAGE = f"(?:{'|'.join(map(re.escape, FOLDERS))})"
_IMPORT = re.compile(rf"^( *)from ({_PACKAGE}[\w.]*) import (\([^)]*\)|[\w, ]+)", re.MULTILINE)
# The target of a patch or of a seeded bug, such as "MODULE.NAME" or "MODULE:NAME.method".
_TARGET = re.compile(rf'(?<=")({_PACKAGE}[a-z_.]*)([.:])(\w+)(?=[."])')


class Locations:
    """The present modules, and the names that each defines or imports."""

    def __init__(self, tree: Path) -> None:
        self._defined: dict[str, set[str]] = {}
        self._imported: dict[str, set[str]] = {}
        for path in (
            path for folder in chain(*FOLDERS.values()) for path in (tree / folder).rglob("*.py")
        ):
            module = _module_at(path.relative_to(tree).with_suffix("").as_posix())
            body = ast.parse(path.read_text()).body
            self._defined[module] = {name for node in body for name in _defined_by(node)}
            self._imported[module] = {
                one.name for node in body if isinstance(node, ast.ImportFrom) for one in node.names
            }

    def of(self, module: str, name: str) -> str:
        """Return where to import a name that was in `module`. An unknown name stays there, and so fails."""
        if f"{module}.{name}" in self._defined or self._has(module, name):
            return module
        package = next(package for package in FOLDERS if module.startswith(package))
        nearby = [
            other
            for other in self._defined
            if other.startswith(tuple(map(_module_at, FOLDERS[package])))
        ]
        stem = module.rpartition(".")[2]
        as_module = [other.rpartition(".")[0] for other in nearby if other.endswith(f".{name}")]
        below = [other for other in as_module if other.startswith(module)]
        # The names that a package itself exports may be public, so only its modules are looked for.
        if module == package or below:
            return min(below or as_module or [module])
        # A patch of an imported name works only in the module that has imported it.
        moved = [other for other in nearby if stem in other.split(".") and self._has(other, name)]
        defining = [other for other in nearby if name in self._defined[other]]
        return min(moved or defining or as_module or [module])

    def _has(self, module: str, name: str) -> bool:
        return name in self._defined.get(module, ()) or name in self._imported.get(module, ())


def adapt(tree: Path) -> None:
    for path in tree.glob("tests/*/orchestrator/core/**/test_*.py"):
        path.unlink()
    locations = Locations(tree)
    for path in (
        path for folder in ("tests", "docs", "benchmarks") for path in (tree / folder).rglob("*.py")
    ):
        text = path.read_text()
        if (changed := relocated(text, locations)) != text:
            path.write_text(changed)


def relocated(text: str, locations: Locations) -> str:
    def imports(found: re.Match[str]) -> str:
        indent, module, listed = found.groups()
        names = [name.strip() for name in listed.strip("()").split(",") if name.strip()]
        homes = [locations.of(module, name.split()[0]) for name in names]
        if set(homes) == {module}:
            return found[0]
        return "\n".join(
            f"{indent}from {home} import {name}" for home, name in zip(homes, names, strict=True)
        )

    text = _IMPORT.sub(imports, text)
    return _TARGET.sub(lambda found: locations.of(found[1], found[3]) + found[2] + found[3], text)


def _module_at(path: str) -> str:
    name = path.replace("/", ".").removeprefix("web.")
    return name if name.startswith("raytx") else f"raytx.{name}"


def _defined_by(node: ast.stmt) -> list[str]:
    if isinstance(node, ast.Assign | ast.AnnAssign):
        return [
            one.id
            for one in ast.walk(node)
            if isinstance(one, ast.Name) and isinstance(one.ctx, ast.Store)
        ]
    return (
        [node.name]
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)
        else []
    )


if __name__ == "__main__":
    adapt(Path(sys.argv[1]))
