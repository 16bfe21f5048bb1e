"""Runs a command or program in a process that is forked from a parent which has imported raytx.

This saves over a second each time. A test of a program's start needs a new interpreter.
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

_PRELOADED = (
    "raytx.cli.main",
    "raytx.client.connecting",
    "raytx.deploy.in_process.hosts",
    "raytx.orchestrator.shard.actor",
)
_idle_parents = []


def run_command(*words, cwd="."):
    """Run a command to its end, with this process's present environment and without input."""
    return run_program("from raytx.cli.main import main; main()", *words, cwd=cwd, name="raytx")


def run_program(text, *words, cwd=".", name="-c"):
    """Like `run_command`, but for a program that `python -c` would run."""
    try:
        parent = _idle_parents.pop()
    except IndexError:
        parent = _start_parent()
    with TemporaryDirectory() as folder:
        outputs = [f"{folder}/stdout", f"{folder}/stderr"]
        request = [text, [name, *words], Path(cwd).resolve(), dict(os.environ), outputs]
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

    for name in COMMANDS:
        import_command(name)
    for name in _PRELOADED:
        importlib.import_module(name)
    gc.freeze()
    for line in sys.stdin:
        if not (child := os.fork()):
            text, *surroundings = json.loads(line)
            _become_command(*surroundings)
            exec(text, {"__name__": "__main__"})
            sys.exit()
        print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)  # noqa: T201


def _become_command(arguments, cwd, environment, outputs):
    signal.alarm(WAIT_S)
    for number, path in enumerate([os.devnull, *outputs]):
        with Path(path).open("w+") as file:
            os.dup2(file.fileno(), number)
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(environment)
    sys.path[:0] = [cwd, *filter(None, environment.get("PYTHONPATH", "").split(os.pathsep))]
    sys.argv = arguments
    # `multiprocessing` would run this file again in every process that it spawns.
    del sys.modules["__main__"].__file__


if __name__ == "__main__":
    _serve()
