"""The tests of `migration_identity.py` that need processes, sockets or real time."""

import os
import subprocess
import sys


def test_an_identity_is_the_same_in_every_process() -> None:
    program = (
        "from raytx.actors.runtime.migrations.migration_identity import identities_of\n"
        "drop = lambda gone, other: lambda k, v: {} if k in gone or v in {'x', 'y'} else other\n"
        "print(identities_of([drop(frozenset(map(str, range(99))), [set('abcd'), object()])]))"
    )
    printed = {
        subprocess.check_output(
            [sys.executable, "-c", program], env=os.environ | {"PYTHONHASHSEED": seed}
        )
        for seed in ("1", "2")
    }
    assert len(printed) == 1
