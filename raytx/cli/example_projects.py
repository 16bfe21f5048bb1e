"""The projects that the manual teaches, whose only source is the folder `docs/examples`."""

from enum import StrEnum
from pathlib import Path
from typing import Final, NamedTuple

from raytx.orchestrator.errors import config_error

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
