"""Fixtures that remember work which a program does once, but which every test would repeat."""

from collections.abc import Iterator
from functools import cache, partial
from pathlib import Path

import pytest
import typer.main
from jinja2 import Environment, FileSystemBytecodeCache
from loguru._better_exceptions import ExceptionFormatter

import raytx
from raytx.deploy.check import app_definitions
from raytx.web_safety import pages


@pytest.fixture(scope="session", autouse=True)
def commands_built_once() -> Iterator[None]:
    """Build the commands once; `CliRunner` would spend most of each call rebuilding them."""
    with pytest.MonkeyPatch.context() as changed:
        changed.setattr("typer.testing._get_command", cache(typer.main.get_command), raising=False)
        yield


@pytest.fixture(scope="session", autouse=True)
def library_folders_found_once() -> Iterator[None]:
    """For each new sink, loguru spends 25 ms on finding the folders of Python's libraries."""
    found_once = staticmethod(cache(ExceptionFormatter._get_lib_dirs))
    with pytest.MonkeyPatch.context() as changed:
        changed.setattr(ExceptionFormatter, "_get_lib_dirs", found_once)
        yield


@pytest.fixture(scope="session", autouse=True)
def templates_compiled_once(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Each new console would spend a second or more on compiling its pages."""
    compiled = FileSystemBytecodeCache(str(tmp_path_factory.mktemp("templates")))
    with pytest.MonkeyPatch.context() as changed:
        changed.setattr(pages, "Environment", partial(Environment, bytecode_cache=compiled))
        yield


@pytest.fixture(scope="session", autouse=True)
def own_source_hashed_once() -> Iterator[None]:
    """An app with one of raytx's services, such as `Turns`, hashes all of raytx at each start."""
    digests_of = app_definitions._file_digests
    package = Path(raytx.__file__).parent
    own = list(digests_of(package))
    with pytest.MonkeyPatch.context() as changed:
        changed.setattr(
            app_definitions,
            "_file_digests",
            lambda path: own if path == package else digests_of(path),
        )
        yield
