"""Applies a worker's runtime environment on a raytx head: Ray runs this file (`setup_worker_path`).

Ray's own script imports Ray before it starts the worker, which takes a second. That would slow down
every start and restart of an actor, whose environment is at most a few variables. Any other
environment is left to Ray's script. Like `ray_worker`, this file imports nothing from raytx.
"""

import json
import os
import sys
from importlib.util import find_spec
from pathlib import Path

# The environment variable with the id of an actor's run.
RUN = "RAYTX_RUN"
_CONTEXT = "--serialized-runtime-env-context="
_LANGUAGE = "--language="


def main(arguments: list[str]) -> None:
    given = next((argument for argument in arguments if argument.startswith(_CONTEXT)), "")
    context = json.loads(given.removeprefix(_CONTEXT) or "{}")
    variables = context.get("env_vars") or {}
    if not context or (RUN in variables and not context.get("command_prefix")):
        os.environ.update(variables)
        command = [
            argument for argument in arguments if not argument.startswith((_CONTEXT, _LANGUAGE))
        ]
    else:
        ray = find_spec("ray")
        assert ray is not None
        assert ray.origin is not None
        script = Path(ray.origin).parent / "_private" / "workers" / "setup_worker.py"
        command = [str(script), *arguments]
    os.execv(sys.executable, [sys.executable, *command])  # noqa: S606 - this interpreter


if __name__ == "__main__":
    main(sys.argv[1:])
