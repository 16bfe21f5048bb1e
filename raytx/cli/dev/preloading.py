"""Imports libraries once, in the process from which each run of the app is forked."""

import gc
import importlib
import sys
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

# What each run needs, and what it needs in addition if the app uses a library. Importing these must
# not read the project's settings or variables, which a save may change.
_MODULES: Final = {
    "raytx": (
        "dotenv",
        "raytx.web_safety.bounded_http",
        "raytx.testing",
        "raytx.cli.dev.databases",
        "raytx.orchestrator.shard.actor",
        "raytx.actors.database_service",
        "raytx.actors.runtime.databases.lanes.lane",
    ),
    "sqlalchemy": ("sqlalchemy.orm", "sqlalchemy.dialects.postgresql", "alembic.config"),
    "django": (
        "django.contrib.admin",
        "django.core.management",
        "django.db.backends.postgresql.base",
        "django.db.migrations.loader",
    ),
    "httpx2": ("httpx2",),
    "requests": ("requests",),
}


def libraries_in_use() -> list[str]:
    """Name the libraries that this process has imported, and that can be preloaded."""
    return [name for name in _MODULES if name in sys.modules]


def preload(libraries: Iterable[str]) -> None:
    for library in libraries:
        for module in _MODULES[library]:
            with suppress(ImportError):
                importlib.import_module(module)
    # Otherwise each run would search all of this for garbage, and so copy its memory.
    gc.freeze()
