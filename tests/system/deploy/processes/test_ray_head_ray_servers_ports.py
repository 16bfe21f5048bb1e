"""A head's ports stay free from the time they are chosen until its servers start."""

from __future__ import annotations

import socket
from unittest.mock import Mock

import pytest

from raytx.deploy.processes import ray_head
from raytx.deploy.processes.ray_head import ReservedPorts

# This port is below the kernel's ephemeral range, and far from the dashboards' ports.
PREFERRED = 18_265


@pytest.fixture
def ports():
    reserved = ReservedPorts()
    yield reserved
    reserved.release()


@pytest.mark.parametrize("host", ["127.0.0.1", "127.0.0.2"])
def test_a_port_that_ray_has_chosen_is_reserved_for_its_server(host, ports, tmp_path, monkeypatch):
    monkeypatch.setattr(ray_head.Node, "__init__", lambda *_, **__: None)
    assert hasattr(ray_head.Node, "_get_unused_port")
    port = ray_head.RayServers(tmp_path, ports, 0, print)._get_unused_port(set())
    with socket.socket() as other, pytest.raises(OSError, match="in use"):
        other.bind((host, port))
    with socket.create_server((host, port)), socket.create_connection((host, port)) as client:
        assert client.getpeername() == (host, port)


def test_two_heads_that_start_at_once_get_two_ports_for_their_dashboards(ports):
    other = ReservedPorts()
    first = other.reserve_from(PREFERRED)
    assert ports.reserve_from(first) > first
    other.release()
    assert ports.reserve_from(first) == first


def test_a_dashboard_skips_a_port_in_use_and_takes_that_port_once_it_is_free(ports):
    port = ports.reserve_from(PREFERRED)
    with socket.create_server(("127.0.0.1", port)) as server:
        ports.release()
        assert ports.reserve_from(port) > port
        # The server closes first, so its side of the connection stays in TIME_WAIT
        with socket.create_connection(("127.0.0.1", port)):
            server.accept()[0].close()
    assert ports.reserve_from(port) == port


def test_the_gcs_is_gone_before_the_raylet_is_killed():
    """The raylet's agent would otherwise have a moment to report a crash to connected programs."""
    calls = Mock()
    calls.all_processes = {"gcs_server": [calls.gcs]}
    ray_head.RayServers.kill(calls)
    names = [name for name, *_ in calls.mock_calls]
    assert names == ["gcs.process.kill", "gcs.process.wait", "kill_all_processes"]
