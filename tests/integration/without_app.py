"""Runs a function in a program that cannot import the app of `invoices_app.py`."""

import pickle
import subprocess
import sys
from pathlib import Path

from ray import cloudpickle

from polling import WAIT_S

_PROGRAM = """
import pickle, sys

class Absent:
    def find_spec(self, name, path, target=None):
        assert name != "integration.invoices_app", "the client has imported the app"

sys.meta_path.insert(0, Absent())
function, arguments = pickle.load(sys.stdin.buffer)
pickle.dump(function(*arguments), sys.stdout.buffer)
"""


def without_app(function, *arguments):
    """Return the result of a nested function, which is pickled with its code."""
    done = subprocess.run(
        [sys.executable, "-c", _PROGRAM],
        input=cloudpickle.dumps((function, arguments)),
        cwd=Path(__file__).parent.parent,
        capture_output=True,
        timeout=WAIT_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr.decode()
    return pickle.loads(done.stdout)
