"""Lists the previous release's test files that would only repeat what the present tests check.

`.ci/previous` runs this with the old and the present folder `tests`, and leaves those files out.
"""

import re
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

# These decide when and in which process a test runs and what it may start, but not what it checks.
HARNESS = ("distribution.py", "unit_guard.py", "variants.py")
# Patterns also find the modules in programs that tests keep as text, and in paths such as "bank.apps:app".
_FROM = re.compile(r"from ([\w.]+) import (\([^)]*|[\w, ]+)")
_NAMED = re.compile(r"""(?:import |["'])([\w.]+)""")
# Such a module may read the old manual, or a fixture that has changed.
_FINDS_FILES = re.compile(r"""__file__|rootpath|["'](docs|tests)/|README\.md|\b(from|import) (benchmarks|docs|\.)""")


def duplicates(old: Path, present: Path) -> list[Path]:
    """Return the test files that are unchanged, together with all modules that they use."""

    @cache
    def is_same(module: Path) -> bool:
        twin, text = present / module.relative_to(old), module.read_text()
        return twin.is_file() and twin.read_text() == text and not _FINDS_FILES.search(text)

    return [test for test in sorted(old.rglob("test_*.py")) if all(map(is_same, _used_by(test, old)))]


def _used_by(test: Path, root: Path) -> Iterator[Path]:
    waiting = [test, *(root / folder / "conftest.py" for folder in test.relative_to(root).parents)]
    seen = {root / name for name in HARNESS}
    while waiting:
        if (module := waiting.pop()) not in seen and module.is_file():
            seen.add(module)
            yield module
            waiting += _named_in(module, root)


@cache
def _named_in(module: Path, root: Path) -> list[Path]:
    text = module.read_text()
    imported = [f"{source}.{name}" for source, names in _FROM.findall(text) for name in re.findall(r"\w+", names)]
    found, modules = [], _modules(root)
    for name in {*imported, *_NAMED.findall(text)}:
        parts = tuple(name.removeprefix("tests.").split("."))
        found += [modules[parts[:end]] for end in range(1, len(parts) + 1) if parts[:end] in modules]
    return found


@cache
def _modules(root: Path) -> dict[tuple[str, ...], Path]:
    return {
        (path.parent if path.stem == "__init__" else path.with_suffix("")).relative_to(root).parts: path
        for path in root.rglob("*.py")}


if __name__ == "__main__":
    sys.stdout.writelines(f"{path}\n" for path in duplicates(*map(Path, sys.argv[1:])))
