"""The processes of a story. Their `site` is an `ExitStack` with a folder and variables."""

import os
import socket
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path

from polling import until

PATIENCE_S = 300


def say(text):
    print(datetime.now(UTC).strftime("%X.%f")[:-3], text, flush=True)  # noqa: T201


class Program:
    """A process whose output goes to a file."""

    def __init__(self, site, name, command, variables, **options):
        self.name = f"{name}-{next(site.numbers)}"
        self.log = site.folder / f"{self.name}.log"
        home = site.folder / self.name
        environment = os.environ | site.variables | {"XDG_STATE_HOME": str(home)} | variables
        with self.log.open("wb") as output:
            self.process = subprocess.Popen(
                [sys.executable, "-m", *command],
                env=environment,
                cwd=site.folder,
                stdout=output,
                stderr=output,
                **options,
            )
        site.callback(self.stop)

    @property
    def output(self):
        return self.log.read_text()

    def stop(self):
        self.process.terminate()
        return self.process.wait(PATIENCE_S)


class WebTier:
    """gunicorn on one socket, which its replacement shares for a while, as behind a balancer."""

    def __init__(self, site, name):
        self._site = site
        self._name = name
        self._running = None
        self._socket = site.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.url = f"http://127.0.0.1:{self._socket.getsockname()[1]}"

    def deploy(self, version):
        number = self._socket.fileno()
        command = ["gunicorn", "-b", f"fd://{number}", "-w", "4", f"front_desk:{self._name}()"]
        command += ["--timeout", str(PATIENCE_S)]
        variables = self._site.paths[version]
        old = self._running
        self._running = Program(self._site, self._name, command, variables, pass_fds=[number])
        until(lambda: self._site.http.get(f"{self.url}/version").text, version)
        if old:
            old.stop()


def path_of(tree):
    return {"PYTHONPATH": os.pathsep.join(map(str, (tree, tree / "web", Path(__file__).parent)))}
