"""Builds the distributions from a copy of the repository."""

import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
SOURCES = ("actors", "loadgen", "orchestrator", "raytx", "slim", "web", "docs/examples")
NO_CACHES = shutil.ignore_patterns("__pycache__")


def checkout(to: Path, *, has_links: bool) -> Path:
    for name in SOURCES:
        shutil.copytree(ROOT / name, to / name, symlinks=True, ignore=NO_CACHES)
    for name in ("hatch_build.py", "pyproject.toml", "README.md"):
        shutil.copy(ROOT / name, to)
    for link in [path for path in to.rglob("*") if path.is_symlink() and not has_links]:
        target = link.readlink()
        link.unlink()
        link.write_text(str(target))
    return to


def build(project: Path, kind: str) -> Path:
    program = f"import hatchling.build; print(hatchling.build.build_{kind}('dist'))"
    done = subprocess.run(
        [sys.executable, "-c", program], cwd=project, capture_output=True, text=True, check=True
    )
    return project / "dist" / done.stdout.strip()
