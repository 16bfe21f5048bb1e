"""Runs a `raytx` command in a process that is forked from a parent which has imported raytx.

This saves over a second for each command. A test of a program's start needs a new interpreter.
"""

import atexit
import gc
import importlib
import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from polling import WAIT_S

_idle_parents = []


def run_command(*words, cwd="."):
    """Run a command to its end, with this process's present environment and without input."""
    try:
        parent = _idle_parents.pop()
    except IndexError:
        parent = _start_parent()
    with TemporaryDirectory() as folder:
        outputs = [f"{folder}/stdout", f"{folder}/stderr"]
        request = [words, Path(cwd).resolve(), dict(os.environ), outputs]
        print(json.dumps(request, default=str), file=parent.stdin, flush=True)
        code = int(parent.stdout.readline())
        _idle_parents.append(parent)
        return subprocess.CompletedProcess(words, code, *(Path(one).read_text() for one in outputs))


def _start_parent():
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    environment = os.environ | {"PYTHONPATH": ""}
    parent = subprocess.Popen([sys.executable, __file__], env=environment, text=True, **pipes)
    parent.wait()
    atexit.register(parent.__exit__, None, None, None)
    return parent


def _serve():
    # Leave the family and the folder of the test, which may look for processes that are left over.
    if os.fork():
        return
    os.chdir("/")
    del sys.path[0]
    # Only the parent needs these.
    from raytx.cli.command_list import COMMANDS  # noqa: PLC0415
    from raytx.cli.commands import import_command  # noqa: PLC0415
    from raytx.cli.main import main  # noqa: PLC0415

    for name in COMMANDS:
        import_command(name)
    importlib.import_module("raytx.orchestrator.shard.actor")
    gc.freeze()
    for line in sys.stdin:
        if not (child := os.fork()):
            _become_command(*json.loads(line))
            sys.exit(main())
        print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)  # noqa: T201


def _become_command(words, cwd, environment, outputs):
    signal.alarm(WAIT_S)
    for number, path in enumerate([os.devnull, *outputs]):
        with Path(path).open("w+") as file:
            os.dup2(file.fileno(), number)
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(environment)
    sys.path[:0] = [cwd, *filter(None, environment.get("PYTHONPATH", "").split(os.pathsep))]
    sys.argv = ["raytx", *words]


if __name__ == "__main__":
    _serve()
