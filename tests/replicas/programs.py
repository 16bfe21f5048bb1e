"""The processes of a story. Their `site` is an `ExitStack` with a folder and variables."""

import os
import socket
import subprocess
import sys
from contextlib import ExitStack
from datetime import UTC, datetime
from itertools import count
from pathlib import Path

from manual import ROOT
from polling import until
from raytx.loadgen.chaos.ray_cluster import free_port
from samples import sample

PATIENCE_S = 300
WEB_WORKERS = sample("2", long="4")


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


class Replicas(ExitStack):
    """Starts replicas that each run an app in one process."""

    def __init__(self, folder, url):
        super().__init__()
        self.folder = folder
        self.numbers = count()
        self.variables = {"RAYTX_DATA": url, "PYTHONPATH": str(ROOT / "tests")}

    def start(self, app):
        listen = f"127.0.0.1:{free_port('127.0.0.1')}"
        command = ["raytx.cli.main", "up", "--in-process", "--app", app, "--listen", listen]
        return Program(self, "replica", command, {})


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
        command = [
            "gunicorn",
            "-b",
            f"fd://{number}",
            "-w",
            WEB_WORKERS,
            f"front_desk:{self._name}()",
        ]
        command += ["--timeout", str(PATIENCE_S)]
        variables = self._site.paths[version]
        old = self._running
        self._running = Program(self._site, self._name, command, variables, pass_fds=[number])
        until(lambda: self._site.http.get(f"{self.url}/version").text, version)
        if old:
            old.stop()


def path_of(tree):
    return {"PYTHONPATH": os.pathsep.join(map(str, (tree, tree / "web", Path(__file__).parent)))}
