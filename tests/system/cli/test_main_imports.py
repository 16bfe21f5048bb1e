"""A command imports only what it needs. Each test needs a new interpreter."""

import json
import subprocess
import sys

import pytest

from raytx.actors.shop import app as shop
from raytx.cli.command_list import COMMANDS
from raytx.storage.data_directory import DataDirectory

PROGRAM = """
import atexit, json, sys
from raytx.cli.main import main

atexit.register(lambda: print(json.dumps(list(sys.modules))))
main()
"""


def imported_by(*words):
    command = [sys.executable, "-c", PROGRAM, *words]
    ran = subprocess.run(command, capture_output=True, text=True, check=True)
    return set(json.loads(ran.stdout.splitlines()[-1]))


def commands_among(modules):
    paths = (one.path.partition(":")[0] for one in COMMANDS.values())
    return {path for path in paths if f"raytx.cli.{path}" in modules}


@pytest.mark.parametrize("option", ["--help", "--version"])
def test_the_root_command_imports_no_other(option):
    modules = imported_by(option)
    assert commands_among(modules) == set()
    assert not modules & {"pydantic", "loguru", "asyncio"}


def test_list_imports_neither_a_client_nor_the_actors(tmp_path):
    directory = DataDirectory(tmp_path)
    directory.prepare()
    directory.create_stores(shop.by_service)
    modules = imported_by("list", "--data", tmp_path)
    assert commands_among(modules) == {"transactions"}
    actors = {"raytx.actors.runtime.service_actor", "raytx.orchestrator.core.coordinator"}
    assert not modules & {"raytx.client", *actors}


def test_a_client_imports_no_coordinator():
    modules = imported_by("submit", "--help")
    assert "raytx.client" in modules
    assert "raytx.orchestrator.core.coordinator" not in modules
