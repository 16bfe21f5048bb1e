"""Without /proc and the Linux-only parts of Python, everything except a deployment on Ray works."""

from __future__ import annotations

import errno
import fcntl
import os
import subprocess
import sys
from pathlib import Path

import pytest

from manual import OUTPUTS, write_examples
from polling import WAIT_S
from raytx.storage import system
from samples import sample

# Python runs this file at the start of every process that has its folder on the import path.
NOT_LINUX = """
import errno, fcntl, os, pathlib, select, signal, socket, sys, time

NAMES = {
    os: "O_PATH O_TMPFILE O_DIRECT O_NOATIME eventfd eventfd_read eventfd_write fdatasync pipe2 "
    "getrandom getxattr listxattr memfd_create pidfd_open posix_fadvise posix_fallocate splice "
    "sched_getaffinity sched_setaffinity copy_file_range unshare setns",
    socket: "SO_PEERCRED SO_PASSCRED SOCK_NONBLOCK SOCK_CLOEXEC TCP_KEEPIDLE TCP_USER_TIMEOUT "
    "TCP_CORK TCP_QUICKACK MSG_MORE AF_NETLINK",
    time: "CLOCK_BOOTTIME CLOCK_TAI pthread_getcpuclockid",
    signal: "SIGRTMIN SIGRTMAX SIGPWR SIGPOLL pidfd_send_signal sigtimedwait sigwaitinfo",
    fcntl: "F_OFD_SETLK F_OFD_GETLK",
    select: "epoll",
}
for module, names in NAMES.items():
    for name in names.split():
        if hasattr(module, name):
            delattr(module, name)
os.process_cpu_count = os.cpu_count

def deny(path):
    if isinstance(path, (str, bytes, os.PathLike)) and os.fsdecode(path).startswith("/proc"):
        raise PermissionError(errno.EACCES, "Permission denied", path)

def denying(function):
    return lambda path, *arguments, **options: deny(path) or function(path, *arguments, **options)

sys.addaudithook(lambda event, arguments: event in ("open", "os.listdir") and deny(arguments[0]))
os.readlink, pathlib.Path.stat = denying(os.readlink), denying(pathlib.Path.stat)
"""
BESIDE = """
import subprocess, sys, urllib.request
from raytx import connect
from trip import app

def raytx(*arguments):
    return [sys.executable, "-m", "raytx.cli.main", *arguments, "--data", "agency-data"]

with connect("agency-data", app=app, in_process=True) as client:
    transaction = client.lookup(key="ada").outcome().transaction
    for command in (["status"], ["list"], ["show", transaction], ["audit"], ["metrics"]):
        subprocess.run(raytx(*command), check=True)
    command = raytx("console", "--no-login", "--port", "0")
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as console:
        try:
            url = next(one for line in console.stdout for one in line.split() if "http://" in one)
            cookies = urllib.request.HTTPCookieProcessor()
            browser = urllib.request.build_opener(urllib.request.ProxyHandler({}), cookies)
            browser.open(url).close()
            page = urllib.parse.urljoin(url, f"/transactions/{transaction}")
            assert "airline" in browser.open(page).read().decode()
        finally:
            console.terminate()
"""


@pytest.fixture
def python(tmp_path: Path):
    """Run Python, in a folder with the manual's examples, as if this system were not Linux."""
    write_examples(tmp_path)
    (tmp_path / "system").mkdir()
    (tmp_path / "system/sitecustomize.py").write_text(NOT_LINUX)

    def run(*arguments: str, code: int = 0, **variables: str) -> str:
        ended = subprocess.run(
            [sys.executable, *arguments],
            cwd=tmp_path,
            env=os.environ | {"PYTHONPATH": str(tmp_path / "system"), **variables},
            capture_output=True,
            text=True,
            timeout=WAIT_S,
            check=False,
        )
        assert ended.returncode == code, ended.stdout + ended.stderr
        return ended.stderr if code else ended.stdout

    return run


def test_the_travel_agency_the_commands_and_the_console_work(python) -> None:
    assert python("trip.py", RAYTX_IN_PROCESS="1").splitlines() == OUTPUTS["trip"]
    assert "without Ray" in python("-c", BESIDE)


def test_the_airline_app_passes_raytx_test(python) -> None:
    options = sample("--only contract,simulator --seeds 2", long="--seeds 5 --pairs 1")
    assert "simulator" in python("-m", "raytx.cli.main", "test", "trips:trip", *options.split())


def test_a_deployment_on_ray_is_refused_at_once(python, tmp_path: Path) -> None:
    program = "import raytx; raytx.connect('data', app='trip:app')"
    error = python("-c", program, code=1)
    assert "needs Linux" in error
    assert "in_process=True" in error
    assert not (tmp_path / "data").exists()


def test_a_killed_program_is_not_mistaken_for_a_process_with_its_pid(python) -> None:
    program = """
import os, msgspec, raytx
from raytx.storage.engines import place_at
place = place_at("data")
with raytx.connect("data", app="trip:app", in_process=True):
    record = place.running()
place.write_record(record)
print(record.owner.pid == os.getpid(), place.running())
"""
    assert python("-c", program) == "True None\n"


@pytest.mark.parametrize(
    ("error", "calls"), [(0, ["full"]), (errno.ENOTSUP, ["full", "fsync"]), (errno.EIO, ["full"])]
)
def test_a_full_sync_is_used_where_it_exists_and_its_errors_are_not_hidden(
    monkeypatch: pytest.MonkeyPatch, error: int, calls: list[str]
) -> None:
    made = []

    def full_sync(_fd: int, command: int) -> None:
        made.append("full" if command == fcntl.F_FULLFSYNC else command)
        if error:
            raise OSError(error, os.strerror(error))

    with monkeypatch.context() as changed:
        changed.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
        changed.setattr(fcntl, "fcntl", full_sync)
        changed.setattr(os, "fsync", lambda _: made.append("fsync"))
        if error == errno.EIO:
            with pytest.raises(OSError, match="Input/output"):
                system.sync_file(0)
        else:
            system.sync_file(0)
    assert made == calls


def test_space_is_reserved_without_fallocate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(os, "posix_fallocate", raising=False)
    path = tmp_path / "reserve"
    size = 3_000_001
    path.write_bytes(b"kept")
    with path.open("r+b") as file:
        system.allocate(file.fileno(), size)
    assert path.read_bytes() == b"kept".ljust(size, b"\0")


def test_a_socket_directory_that_others_can_use_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(system, "HAS_PROC", False)
    monkeypatch.setattr(system, "_SOCKET_DIRECTORY_BYTES_MAX", 1_000)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    directory = Path(system.socket_path("name")).parent
    assert directory.parent == tmp_path
    assert directory.stat().st_mode & 0o777 == 0o700
    directory.chmod(0o777)
    with pytest.raises(PermissionError, match="not a private directory"):
        system.socket_path("name")
