"""A raytx head behaves the same regardless of environment variables, users and addresses."""

from __future__ import annotations

import contextlib
import os
import socket
import stat
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, HTTPServer
from itertools import chain
from pathlib import Path

import grpc
import pytest
from ray._common import utils as shared

from polling import WAIT_S
from raytx.deploy.processes import ray_worker
from raytx.deploy.processes.ray_environment import supervisor_environment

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
    "RAY_DASHBOARD_ENABLE_PROFILING": "1",
    "RAY_GRAFANA_HOST": "http://127.0.0.1:3000",
    "RAY_metrics_report_interval_ms": "1000",
    "RAY_ROTATION_MAX_BYTES": "1000000",
    "PATH": "/bin",
    "HOME": "/home/ann",
    "ARRAY_SIZE": "7",
}


def test_variables_for_other_clusters_do_not_reach_a_private_head() -> None:
    found = supervisor_environment(FOREIGN | MEANT, own_head=True)
    assert {name: found.get(name) for name in FOREIGN if found.get(name) == FOREIGN[name]} == {}
    assert MEANT.items() <= found.items()
    assert found["RAY_memory_monitor_refresh_ms"] == found["RAY_ENABLE_UV_RUN_RUNTIME_ENV"] == "0"


def test_cluster_variables_reach_a_supervisor_that_joins_that_cluster() -> None:
    assert supervisor_environment(FOREIGN, own_head=False) == FOREIGN | {
        "RAY_ENABLE_UV_RUN_RUNTIME_ENV": "0",
        "RAY_OVERRIDE_JOB_RUNTIME_ENV": "1",
    }


@pytest.fixture
def private(monkeypatch):
    monkeypatch.setattr(shared, "try_make_directory_shared", shared.try_make_directory_shared)
    ray_worker.keep_heads_private()


@pytest.mark.parametrize(
    "name",
    ["", "session_x", "session_x/sockets", "session_x/logs/old", "session_x/runtime_resources/pip"],
)
def test_all_files_that_ray_creates_for_a_head_are_private(
    tmp_path: Path, private: None, name: str
) -> None:
    directory = tmp_path / f"{ray_worker.HEAD_PREFIX}abc" / name
    shared.try_to_create_directory(str(directory))
    # Every starting worker makes the same call.
    shared.try_to_create_directory(str(directory))
    assert stat.S_IMODE(directory.stat().st_mode) == 0o700


def test_other_clusters_of_the_process_are_not_affected(tmp_path: Path, private: None) -> None:
    shared.try_to_create_directory(str(tmp_path / "ray"))
    assert stat.S_IMODE((tmp_path / "ray").stat().st_mode) == 0o777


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


def asking_for_token():
    return grpc_server(Refusing(grpc.StatusCode.UNAUTHENTICATED))


SILENT = "does not respond like the head of a cluster"
TOKEN = "requires an authentication token"
# Each case has the typed address, the server on this machine's address, and the expected reason.
ADDRESSES = [
    ("127.0.0.2:{}", nobody, SILENT),
    ("127.0.0.2:{}", silent, SILENT),
    ("127.0.0.2:{}", http_server, SILENT),
    # A server of another program, or Ray's client server
    ("127.0.0.2:{}", grpc_server, SILENT),
    ("127.0.0.2:{}", asking_for_token, TOKEN),
    # Ray replaces these hosts with the machine's address, so the answer must come from there.
    ("127.0.0.1:{}", asking_for_token, TOKEN),
    ("localhost:{}", asking_for_token, TOKEN),
    ("[::1]:{}", asking_for_token, TOKEN),
    ("127.0.0.1:{}", nobody, SILENT),
    # "auto" means the cluster that was last started on this machine.
    ("auto", nobody, SILENT),
    ("127.0.0.1", nobody, "Invalid address format"),
]
JOINING = """
import functools, sys
from ray._private import services
from raytx.deploy.processes import ray_head
from raytx.errors import IndefiniteError
ray_head.PROBE_S_MAX = 2.0
services.get_node_ip_address = lambda *_: "127.0.0.2"
services.find_gcs_addresses = functools.cache(set)
for address, port in zip(sys.argv[1::2], sys.argv[2::2]):
    services.find_bootstrap_address = lambda _: f"127.0.0.2:{port}"
    try:
        ray_head.join(address, None)
    except IndefiniteError as error:
        print(error)
"""


def test_an_address_that_cannot_be_joined_is_refused_with_the_reason() -> None:
    with contextlib.ExitStack() as stack:
        ports = [str(stack.enter_context(listener())) for _, listener, _ in ADDRESSES]
        typed = [form.format(port) for (form, _, _), port in zip(ADDRESSES, ports, strict=True)]
        # Use a new process, since this one may be connected to another cluster. Newer releases of
        # Ray first prompt for a token, unless authentication is disabled.
        done = subprocess.run(
            [sys.executable, "-c", JOINING, *chain(*zip(typed, ports, strict=True))],
            env=os.environ | {"RAY_AUTH_MODE": "disabled", "RAY_ADDRESS": ""},
            capture_output=True,
            text=True,
            timeout=WAIT_S,
            check=False,
        )
    assert done.returncode == 0, done.stderr
    for error, address, (*_, told) in zip(done.stdout.splitlines(), typed, ADDRESSES, strict=True):
        assert f"E_UNREACHABLE: Ray at {address}" in error
        assert told in error
