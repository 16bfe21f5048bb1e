"""Without an optional package, a feature works or names the extra to install."""

import subprocess
import sys

PROGRAM = """
import sys
sys.modules.update(dict.fromkeys(["jinja2", "itsdangerous", "httpx2", "psycopg", "apsw"]))
from raytx import App, serve, testing
from raytx.serve import error_response
from raytx.testing.simulation.simulator import run_opening

for use in (
    lambda: serve.create_app,
    lambda: testing.SqlServiceBench(None, ""),
    lambda: run_opening(App([], []), on_disk=True),
):
    try:
        use()
    except ImportError as error:
        print(error.code, str(error).split()[-1])
"""


def test_a_missing_package_names_its_extra():
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True
    )
    extras = "serve", "postgres", "test"
    assert done.stdout.splitlines() == [f"E_CONFIG 'raytx[{extra}]'" for extra in extras]
