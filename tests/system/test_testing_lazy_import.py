"""An app that imports the names for its invariants and its fake provider loads no simulator."""

import subprocess
import sys

import raytx.testing

SCRIPT = """
import sys
from raytx import App, Service
before = set(sys.modules)
from raytx.testing import FinalState, provider_books
print(*sorted(set(sys.modules) - before))
"""


def test_production_loads_only_a_few_modules():
    loaded = subprocess.check_output([sys.executable, "-c", SCRIPT], text=True).split()
    assert "raytx.testing.outside" in loaded
    assert len(loaded) < 15, loaded


def test_every_name_and_submodule_is_still_there():
    assert all(getattr(raytx.testing, name) for name in raytx.testing.__all__)
    assert set(raytx.testing.__all__) <= set(dir(raytx.testing))
    assert raytx.testing.postgres_server.PostgresServer
    assert not hasattr(raytx.testing, "missing")
