"""Builds raytx-slim from the files and the metadata of raytx, so that the two cannot differ."""

import re
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from hatchling.metadata.plugin.interface import MetadataHookInterface

# The folder of a source distribution that stands for the repository.
ARCHIVED = "repository"
SHARED_FIELDS = ("version", "requires-python", "scripts", "entry-points")


class SlimMetadata(MetadataHookInterface):
    def update(self, metadata: dict[str, Any]) -> None:
        full = _settings_of(_repository(self.root))["project"]
        for field in SHARED_FIELDS:
            metadata[field] = full[field]
        left_out = self.config["without"]
        metadata["dependencies"] = [
            one for one in full["dependencies"] if re.split(r"[^\w-]", one)[0] not in left_out
        ]
        metadata["optional-dependencies"] = {
            extra: [re.sub(r"^raytx\[", "raytx-slim[", one) for one in requirements]
            for extra, requirements in full["optional-dependencies"].items()
        }


class SlimFiles(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        repository = _repository(self.root)
        build = _settings_of(repository)["tool"]["hatch"]["build"]
        sources = dict(_package_files(repository, build["hooks"]["custom"]["links"]))
        sources |= dict(_examples(repository, build["hooks"]["custom"]["examples"]))
        if self.target_name == "sdist":
            names = {source: f"{ARCHIVED}/{source}" for source in [*sources, "pyproject.toml"]}
        elif version == "editable":
            names = {}
        else:
            names = sources
        for source, name in names.items():
            build_data["force_include"][str(repository / source)] = name


def _repository(root: str) -> Path:
    for folder in (Path(root, ARCHIVED), Path(root).parent):
        if (folder / "pyproject.toml").is_file() and (folder / "raytx").is_dir():
            return folder
    raise SystemExit(
        "raytx-slim needs the rest of raytx's repository. Install it from a copy of the whole "
        "repository. For a Docker image, you can instead build a wheel there, with "
        "`pip wheel --no-deps ./slim`, and copy that file."
    )


def _settings_of(repository: Path) -> dict[str, Any]:
    return tomllib.loads((repository / "pyproject.toml").read_text(encoding="utf-8"))


def _package_files(repository: Path, links: dict[str, str]) -> Iterator[tuple[str, str]]:
    """Yield the files and folders of the package, each with its name in a wheel."""
    for name, target in links.items():
        yield target, name
    for path in (repository / "raytx").iterdir():
        name = f"raytx/{path.name}"
        if name not in links and path.name != "__pycache__":
            yield name, name


def _examples(repository: Path, folders: list[str]) -> Iterator[tuple[str, str]]:
    """Yield the files of `raytx new --template`, each with its name in a wheel."""
    for folder in folders:
        for file in sorted((repository / "docs/examples" / folder).rglob("*")):
            name = file.relative_to(repository / "docs/examples")
            is_stray = any(one.startswith((".", "__pycache__", "raytx-data")) for one in name.parts)
            if file.is_file() and not (is_stray or file.is_symlink()):
                copy = f"raytx/cli/templates/examples/{name.as_posix()}.copy"
                yield f"docs/examples/{name.as_posix()}", copy
