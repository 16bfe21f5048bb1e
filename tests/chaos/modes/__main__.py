"""`raytx chaos`, with the modes that can only find bugs in raytx itself."""

import os
import sys
from pathlib import Path

import typer

TESTS = str(Path(__file__).parents[2])
sys.path.insert(0, TESTS)
# The load's process and the nodes of a cluster import the app of `--databases`.
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [TESTS, os.environ.get("PYTHONPATH")]))

from chaos.modes.command import ModesCommand  # noqa: E402 - needs the path

typer.run(ModesCommand)
