"""`raytx up --foreground` under a service manager. The processes are real, but Ray is replaced."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from child_processes import ChildProcess
from containers import NEW_CONTAINER, needs_containers
from polling import WAIT_S, until
from raytx.storage.data_directory import DataDirectory
from raytx.storage.processes import identify
from signals import send_signal

WITHOUT_RAY = Path(__file__).parents[1] / "deploy/supervisor_without_ray"
APP = "from raytx import App\napp = App([], [])\nTEXT = ''\n"
SLOW_APP = f"""{APP}
import pathlib, sys, time
if "raytx.deploy.supervisor" in sys.orig_argv:
    pathlib.Path("starting").touch()
    time.sleep(600)
"""


@contextmanager
def foreground(folder, app, *prefix):
    (folder / "shop.py").write_text(app)
    command = [*prefix, sys.executable, "-m", "raytx.cli.main", "up", "--foreground", "--json"]
    command += ["--app", "shop:app", "--data", "data"]
    environment = os.environ | {"PYTHONPATH": str(WITHOUT_RAY)}
    started = []
    with ChildProcess(command, cwd=folder, env=environment, stdout=subprocess.PIPE) as up:
        try:
            until((folder / "starting").exists if app is SLOW_APP else up.stdout.readline)
            started = psutil.Process(up.pid).children(recursive=True)
            yield up, started
        finally:
            for process in started:
                with suppress(ProcessLookupError):
                    send_signal(process, signal.SIGKILL)


def test_sigterm_during_the_start_stops_the_supervisor(tmp_path):
    with foreground(tmp_path, SLOW_APP) as (up, (supervisor, *_)):
        send_signal(up, signal.SIGTERM)
        assert up.wait(WAIT_S) == 0
        assert identify(supervisor.pid) is None


def test_the_supervisor_ends_with_a_killed_command(tmp_path):
    with foreground(tmp_path, APP) as (up, _):
        send_signal(up, signal.SIGKILL)
        until(DataDirectory(tmp_path / "data").is_taken, False)


@needs_containers
def test_as_the_first_process_of_a_container_it_reaps_orphans_and_obeys_sigterm(tmp_path):
    orphan = "import os\nos.system('sleep 601 &')\n"
    with foreground(tmp_path, APP + orphan, *NEW_CONTAINER) as (up, (first, *_)):
        orphans = [child for child in first.children() if child.name() == "sleep"]
        assert orphans
        for child in orphans:
            send_signal(child, signal.SIGKILL)
        until(lambda: any(child.is_running() for child in orphans), False)
        send_signal(first, signal.SIGTERM)
        assert up.wait(WAIT_S) == 0


@needs_containers
def test_as_the_first_process_it_obeys_sigterm_while_it_is_imported():
    program = f"import raytx.cli, os, time; os.kill(os.getpid(), {signal.SIGTERM:d}); time.sleep(5)"
    ended = subprocess.run([*NEW_CONTAINER, sys.executable, "-c", program], check=False)
    assert ended.returncode == 128 + signal.SIGTERM
