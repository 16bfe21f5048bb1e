"""The private Ray head that `raytx up` starts by default never contacts another machine."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

from integration.lifecycle_commands import LifecycleCommands
from polling import WAIT_S
from raytx.deploy.loopback import is_loopback
from raytx.deploy.processes.leftovers import processes_of_head
from raytx.doctor.cluster import _ray_settings

# Replaces the function that queries the metadata addresses, and records the dashboard's calls. The
# test run's home directory also contains Ray's configuration file, so no query is sent even if this
# module is not loaded and raytx fails to prevent it.
SITECUSTOMIZE = """
import os, sys

if any(one.endswith("/dashboard/dashboard.py") for one in sys.orig_argv):
    from ray._common.usage import usage_lib

    calls, read = [], usage_lib.get_cluster_config_to_report
    usage_lib.get_cloud_from_metadata_requests = lambda: calls.append("metadata") or "unknown"
    usage_lib.UsageReportClient.report_usage_data = lambda *_: None

    def recorded(path):
        found = read(path)
        with open(os.environ["CALLS_FILE"] + ".new", "w") as file:
            print(path, *calls, sep="\\n", file=file)
        os.rename(file.name, os.environ["CALLS_FILE"])
        return found

    usage_lib.get_cluster_config_to_report = recorded
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("own-head")


@pytest.fixture(scope="module")
def record(folder):
    """The record of a deployment whose dashboard has started."""
    (folder / "sitecustomize.py").write_text(SITECUSTOMIZE)
    raytx = LifecycleCommands(folder / "data")
    with pytest.MonkeyPatch.context() as shell:
        shell.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)
        shell.setenv("CALLS_FILE", str(folder / "calls"))
        try:
            raytx("up")
            end_s = time.monotonic() + WAIT_S
            while not (folder / "calls").exists():
                assert time.monotonic() < end_s, "the dashboard did not start"
                time.sleep(0.1)
            yield raytx.directory.running()
        finally:
            raytx("down")


@pytest.mark.needs_ray
def test_the_dashboard_needs_no_metadata_address_and_no_file_in_the_home_directory(record, folder):
    configuration, *asked = (folder / "calls").read_text().splitlines()
    assert asked == []
    assert Path(configuration).is_relative_to(record.temp_dir)
    # Workers inherit the raylet's environment, and so does the app.
    assert psutil.Process(record.servers["raylet"]).environ()["HOME"] == os.environ["HOME"]


@pytest.mark.needs_ray
def test_all_processes_listen_on_loopback_only(record):
    supervisor = psutil.Process(record.owner.pid)
    pids = {one.pid for one in (supervisor, *supervisor.children(recursive=True))}
    assert pids >= {one.pid for one in processes_of_head(Path(record.temp_dir))}
    listeners = [
        one.laddr
        for one in psutil.net_connections("tcp")
        if one.pid in pids and one.status == psutil.CONN_LISTEN
    ]
    assert [one for one in listeners if not is_loopback(one.ip)] == []
    known = (record.address, record.dashboard)
    assert {int(one.rpartition(":")[2]) for one in known} < {one.port for one in listeners}


@pytest.mark.needs_ray
def test_a_plain_ray_program_reaches_the_head_at_its_address(record):
    assert is_loopback(record.address.rpartition(":")[0])
    program = "import ray, sys; ray.init(sys.argv[1]); print(ray.util.get_node_ip_address())"
    plain = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}
    done = subprocess.run(
        [sys.executable, "-c", program, record.address],
        env=plain | {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN_PATH": record.token_path},
        capture_output=True,
        text=True,
        timeout=WAIT_S,
        check=False,
    )
    assert done.stdout.split() == ["127.0.0.1"], done.stderr


@pytest.mark.needs_ray
def test_the_doctor_can_read_the_settings_of_a_real_cluster(head) -> None:
    assert int(_ray_settings()["health_check_period_ms"]) > 0
