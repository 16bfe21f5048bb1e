"""Lays out a project, and copies its code as a deploy does."""

from contextlib import closing
from pathlib import Path

from raytx.deploy.code_copy import CodeCopier, DeployedCode

APP = "from raytx import App\napp = App([], [])\n"


def lay_out(top: Path, files: dict[str, str | Path]) -> Path:
    for name, content in files.items():
        path = top / name
        path.parent.mkdir(parents=True, exist_ok=True)
        if isinstance(content, Path):
            path.symlink_to(content)
        else:
            path.write_text(content)
    return top


def deploy(data: Path, app: str, *entries: Path) -> DeployedCode:
    data.mkdir(exist_ok=True)
    with closing(CodeCopier(data, app, list(map(str, entries)))) as copying:
        return copying.wait()
