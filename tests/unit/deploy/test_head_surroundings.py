"""A raytx head is the same whatever the environment: foreign variables, users, many files."""

from __future__ import annotations

import contextlib
import os
import resource
import socket
import stat
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from unittest.mock import Mock

import grpc
import pytest
from ray._common import utils as shared

from raytx.orchestrator.deploy import ray_worker, warm_workers
from raytx.orchestrator.deploy.ray_environment import supervisor_environment
from raytx.orchestrator.storage.processes import ask_to_end, end_process, identify

FOREIGN = {
    "RAY_REDIS_ADDRESS": "redis.example.org:6379",
    "RAY_ADDRESS": "192.0.2.7:6379",
    "RAY_NAMESPACE": "theirs",
    "RAY_RUNTIME_ENV_HOOK": "their.hook",
    "RAY_TMPDIR": "/their/files",
    "RAY_JOB_ID": "01000000",
    "RAY_object_spilling_directory": "/their/disk",
    "RAY_GCS_SERVER_PORT": "6379",
    "RAY_gcs_storage": "rocksdb",
    "RAY_USE_TLS": "1",
    "RAY_OVERRIDE_RESOURCES": '{"CPU": 0}',
    "RAY_memory_monitor_refresh_ms": "250",
}
MEANT = {
    "RAY_PROMETHEUS_HOST": "http://127.0.0.1:9090",
    "RAY_GRAFANA_HOST": "http://127.0.0.1:3000",
    "RAY_metrics_report_interval_ms": "1000",
    "PATH": "/bin",
    "HOME": "/home/ann",
    "ARRAY_SIZE": "7",
}


def test_variables_for_other_clusters_do_not_reach_an_own_head() -> None:
    found = supervisor_environment(FOREIGN | MEANT, own_head=True)
    assert {name: found.get(name) for name in FOREIGN if found.get(name) == FOREIGN[name]} == {}
    assert MEANT.items() <= found.items()
    assert found["RAY_memory_monitor_refresh_ms"] == found["RAY_ENABLE_UV_RUN_RUNTIME_ENV"] == "0"


def test_they_reach_a_keeper_that_joins_their_cluster() -> None:
    assert supervisor_environment(FOREIGN, own_head=False) == FOREIGN | {
        "RAY_ENABLE_UV_RUN_RUNTIME_ENV": "0"
    }


@pytest.fixture
def private(monkeypatch):
    monkeypatch.setattr(shared, "try_make_directory_shared", shared.try_make_directory_shared)
    ray_worker.keep_heads_private()


@pytest.mark.parametrize(
    "name",
    ["", "session_x", "session_x/sockets", "session_x/logs/old", "session_x/runtime_resources/pip"],
)
def test_whatever_ray_makes_for_a_head_is_private(tmp_path: Path, private: None, name: str) -> None:
    directory = tmp_path / f"{ray_worker.HEAD_PREFIX}abc" / name
    shared.try_to_create_directory(str(directory))
    # Every worker that starts does the same
    shared.try_to_create_directory(str(directory))
    assert stat.S_IMODE(directory.stat().st_mode) == 0o700


def test_other_clusters_of_the_process_are_as_ever(tmp_path: Path, private: None) -> None:
    shared.try_to_create_directory(str(tmp_path / "ray"))
    assert stat.S_IMODE((tmp_path / "ray").stat().st_mode) == 0o777


def test_warm_workers_are_counted_on_every_kernel(monkeypatch) -> None:
    # No /proc/PID/task/TID/children: CONFIG_PROC_CHILDREN=n
    monkeypatch.setattr(Path, "glob", lambda *_: iter(()))
    others = warm_workers.unassigned_workers([os.getpid()])
    names = ["ray::IDLE", "ray::IDLE", "ray::Shard", "/somewhere/ray_worker.py", "gcs_server"]
    children = [
        subprocess.Popen(
            [sys.executable, "-c", "print(flush=True); input()", name],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        for name in names
    ]
    try:
        for child in children:
            # A process has its command line a moment after it was started
            assert child.stdout.readline()
        found = set(warm_workers.unassigned_workers([os.getpid()])).difference(others)
        assert sorted(found) == sorted(
            child.pid
            for child, name in zip(children, names, strict=True)
            if "IDLE" in name or "worker" in name
        )
    finally:
        for child in children:
            child.communicate(b"\n")
    assert warm_workers.unassigned_workers([children[0].pid]) == []


@pytest.fixture
def many_files():
    """Open 1,100 descriptors, as a server with many connections has."""
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(before[0], 2_048), before[1]))
    with contextlib.ExitStack() as stack:
        for _ in range(1_100):
            stack.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        yield
    resource.setrlimit(resource.RLIMIT_NOFILE, before)


@pytest.mark.parametrize("end", [ask_to_end, end_process])
def test_processes_are_ended_by_one_with_many_open_files(many_files: None, end) -> None:
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as child:
        assert end(identify(child.pid), 60)


class Refusing(grpc.GenericRpcHandler):
    """A server that answers every call with one status."""

    def __init__(self, code: grpc.StatusCode) -> None:
        self._code = code

    def service(self, _details):
        return grpc.unary_unary_rpc_method_handler(
            lambda _, context: context.abort(self._code, "as configured")
        )


@contextlib.contextmanager
def grpc_server(*handlers: grpc.GenericRpcHandler):
    server = grpc.server(ThreadPoolExecutor(1), handlers=handlers)
    port = server.add_insecure_port("127.0.0.2:0")
    server.start()
    try:
        yield port
    finally:
        server.stop(None).wait()


@contextlib.contextmanager
def http_server():
    with HTTPServer(("127.0.0.2", 0), BaseHTTPRequestHandler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield server.server_port
        finally:
            server.shutdown()
            thread.join()


@contextlib.contextmanager
def silent():
    with socket.create_server(("127.0.0.2", 0)) as server:
        yield server.getsockname()[1]


@contextlib.contextmanager
def nobody():
    with socket.socket() as bound:
        bound.bind(("127.0.0.2", 0))
        yield bound.getsockname()[1]


SILENT = "does not answer as the head of a cluster"
LISTENERS = {
    nobody: SILENT,
    silent: SILENT,
    http_server: SILENT,
    # A server of another program, or Ray's client server
    grpc_server: SILENT,
    lambda: grpc_server(Refusing(grpc.StatusCode.UNAUTHENTICATED)): (
        "asks for its authentication token"
    ),
}


def test_an_address_that_cannot_be_joined_is_refused_with_the_reason() -> None:
    # In a new process, since this one may be connected to another cluster. Newer releases of Ray
    # ask their user for a token first, unless authentication is disabled.
    code = """
import sys
from raytx.orchestrator.deploy import ray_head
from raytx.orchestrator.errors import IndefiniteError
ray_head.PROBE_S_MAX = 2.0
for address in sys.argv[1:]:
    try:
        ray_head.join(address, None)
    except IndefiniteError as error:
        print(error)
"""
    with contextlib.ExitStack() as stack:
        addresses = [f"127.0.0.2:{stack.enter_context(listener())}" for listener in LISTENERS]
        done = subprocess.run(
            [sys.executable, "-c", code, *addresses],
            env=os.environ | {"RAY_AUTH_MODE": "disabled"},
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
    assert done.returncode == 0, done.stderr
    errors = done.stdout.splitlines()
    for error, address, told in zip(errors, addresses, LISTENERS.values(), strict=True):
        assert f"E_UNREACHABLE: Ray at {address}" in error
        assert told in error


def test_spare_workers_are_looked_for_again_after_a_lack_of_files(monkeypatch):
    keeper = object.__new__(warm_workers.WarmWorkers)
    keeper._parents, keeper._channel = [], Mock()
    keeper._closed = Mock(wait=Mock(side_effect=[False, False, True]))
    look = Mock(side_effect=OSError(24, "Too many open files"))
    monkeypatch.setattr(warm_workers, "unassigned_workers", look)
    keeper._run(b"")
    assert look.call_count == 2
