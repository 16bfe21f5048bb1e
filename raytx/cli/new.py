"""`raytx new`: write a small project from the files in `templates/`, or a manual's example."""

import json
import keyword
import re
import shlex
import sys
from contextlib import suppress
from enum import StrEnum
from importlib import metadata
from importlib.machinery import PathFinder
from pathlib import Path
from string import Template
from typing import Annotated, Final, NamedTuple

import typer

from raytx.cli.options import parse_directory
from raytx.cli.output import print_note
from raytx.errors import config_error, invalid_input
from raytx.extras import installed_distribution
from raytx.project.settings import PYPROJECT

_TEMPLATES: Final = Path(__file__).with_name("templates")
_RESERVED: Final = sys.stdlib_module_names | {"raytx", "schema", "test", "tests"}
_NO_SOURCE: Final = "raytx does not know where it was installed from"

# A wheel has a copy of that folder, with this suffix on every file so that none is a module.
_INSTALLED: Final = Path(__file__).with_name("templates") / "examples"
_SUFFIX: Final = ".copy"
_REPOSITORY: Final = Path(__file__).resolve().parents[2] / "docs/examples"


class ExampleName(StrEnum):
    TUTORIAL = "tutorial"
    SHOP = "shop"
    DJANGO = "django"


class ExampleProject(NamedTuple):
    """`borrowed` has the sources of the files that are links, which not every checkout has."""

    folder: str
    extras: str
    packages: tuple[str, ...] = ()
    test_packages: tuple[str, ...] = ("pytest",)
    borrowed: tuple[str, ...] = ()

    def files(self) -> dict[Path, str]:
        is_installed = _INSTALLED.is_dir()
        top = _INSTALLED if is_installed else _REPOSITORY
        suffix = _SUFFIX if is_installed else ""
        root = top / self.folder
        if not root.is_dir():
            raise config_error(f"--template: {root} is missing: install raytx again")
        sources = {
            Path(str(file.relative_to(root)).removesuffix(suffix)): file
            for file in root.rglob(f"*{suffix}")
            if file.is_file() and _is_source(file.relative_to(root))
        }
        for name in self.borrowed:
            sources[Path("shop", Path(name).name)] = top / f"{name}{suffix}"
        return {name: file.read_text("utf-8") for name, file in sources.items()}


EXAMPLES: Final = {
    ExampleName.TUTORIAL: ExampleProject("tutorial", "dev,postgres"),
    ExampleName.SHOP: ExampleProject("shop", "dev,sqlalchemy", ("alembic", "fastapi")),
    ExampleName.DJANGO: ExampleProject(
        "django_shop",
        "dev,django",
        ("dj-database-url", "gunicorn", "stripe>=17,<18"),
        ("pytest", "pytest-django"),
        (
            "shop/shop/messages.py",
            "shop_with_stripe/fake_stripe.py",
            "shop_with_stripe/stripe_cards.py",
        ),
    ),
}


def _is_source(name: Path) -> bool:
    """Leave out what somebody has left behind by running the project in a clone."""
    return not any(part.startswith((".", "__pycache__", "raytx-data")) for part in name.parts)


def new(
    folder: Annotated[str, typer.Argument(metavar="FOLDER", help="Folder of the new project.")],
    *,
    postgres: Annotated[
        bool, typer.Option("--postgres", help="Keep the data in two PostgreSQL databases.")
    ] = False,
    template: Annotated[
        ExampleName | None,
        typer.Option(
            case_sensitive=False,
            help="Write the app that a page of the manual teaches, in a package named shop. "
            "Without this, the app needs no database, and its package is named after "
            "FOLDER.",
        ),
    ] = None,
) -> None:
    """Create a small project with an app and its tests. No file is overwritten.

    Example: raytx new shop --template tutorial
    """
    root = parse_directory(folder, "FOLDER")
    source = installed_from()
    if template is None:
        files = _files(_package_for(root), source, postgres=postgres)
    elif postgres:
        raise invalid_input("--postgres: every --template uses PostgreSQL; omit one of the two")
    else:
        files = _files_of(EXAMPLES[template], source)
    try:
        if taken := [str(name) for name in files if _is_taken(root, name)]:
            raise invalid_input(f"FOLDER: {root} already has {', '.join(taken)}: choose another")
        for name, text in files.items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            with (root / name).open("x", encoding="utf-8") as file:
                file.write(text)
            if name.suffix == ".sh":
                (root / name).chmod(0o755)
    except OSError as error:
        raise invalid_input(f"FOLDER: cannot write {error.filename}: {error.strerror}") from None
    if not source:
        print_note(f"{_NO_SOURCE}: add it to the dependencies in pyproject.toml")
    typer.echo("\n".join(f"created {root / name}" for name in files))
    typer.echo(f"\nNext: cd {shlex.quote(str(root))} && raytx dev")


def installed_from() -> str:
    """Return the URL that the installer has recorded for this copy (PEP 610), or ""."""
    with suppress(metadata.PackageNotFoundError):
        if recorded := metadata.distribution(installed_distribution()).read_text("direct_url.json"):
            origin = json.loads(recorded)
            url: str = origin["url"]
            if vcs := origin.get("vcs_info"):
                url = f"{vcs['vcs']}+{url}@{vcs['commit_id']}"
            return f"{url}#subdirectory={inner}" if (inner := origin.get("subdirectory")) else url
    return ""


def _package_for(root: Path) -> str:
    """Derive a name that can be imported, and that hides no other module."""
    name = re.sub(r"[^a-z0-9]+", "_", root.resolve().name.lower()).strip("_") or "shop"
    if name[0].isdigit():
        return f"app_{name}"
    installed = PathFinder.find_spec(name, [one for one in sys.path if one != str(Path.cwd())])
    is_taken = keyword.iskeyword(name) or name in _RESERVED or (installed and installed.origin)
    return f"{name}_app" if is_taken else name


def _files(package: str, source: str, *, postgres: bool) -> dict[Path, str]:
    values = {
        "package": package,
        "raytx": _requirement("dev,postgres" if postgres else "dev", source),
        "test_settings": (
            'schema = "schema"\ntest_ordinary_role = true\n' if postgres else 'test_now = "today"\n'
        ),
        "data": "PostgreSQL databases, which `schema/` fills" if postgres else "raytx",
    }
    files = {}
    for kind in _TEMPLATES / "shared", _TEMPLATES / ("postgres" if postgres else "state"):
        for file in kind.rglob("*.tmpl"):
            name = str(file.relative_to(kind).with_suffix(""))
            name = name.replace("dot-", ".").replace("package", package)
            files[Path(name)] = Template(file.read_text("utf-8")).substitute(values)
    return dict(sorted(files.items()))


def _files_of(example: ExampleProject, source: str) -> dict[Path, str]:
    """The package is always `shop`, as on the example's page."""
    files = example.files()
    packages = [_requirement(example.extras, source), *(f'"{one}",' for one in example.packages)]
    header = Template((_TEMPLATES / "example_header.toml.tmpl").read_text("utf-8")).substitute(
        dependencies="\n    ".join(packages), test=json.dumps(example.test_packages)
    )
    files[PYPROJECT] = header + files[PYPROJECT]
    files[Path(".gitignore")] = (_TEMPLATES / "shared/dot-gitignore.tmpl").read_text("utf-8")
    return dict(sorted(files.items()))


def _requirement(extras: str, source: str) -> str:
    """Return the line of `dependencies` that installs this copy of raytx."""
    requirement = f"{installed_distribution()}[{extras}]"
    if source:
        return json.dumps(f"{requirement} @ {source}") + ","
    # A bare name would install whichever project has that name in a registry.
    return f'# {_NO_SOURCE}. Add "{requirement} @ URL".'


def _is_taken(root: Path, name: Path) -> bool:
    path = root / name
    return path.exists() or path.is_symlink() or (path.parent != root and path.parent.is_file())
