"""The tests of `prometheus.py` that need processes, sockets or real time."""

from __future__ import annotations

import socket
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest
from typer.testing import CliRunner

from polling import WAIT_S
from raytx.cli.main import cli
from raytx.cli.status import FALLBACK
from raytx.deploy.connection.attachment import Deployment
from raytx.telemetry.prometheus import has_samples, scrape
from system.deploy.small_deployment import in_a_process
from unit.telemetry.prometheus_fixtures import status_of_a_shard


@pytest.mark.parametrize(("listens", "cause"), [(False, "refused"), (True, "timed out")])
def test_an_agent_that_does_not_answer_is_named(listens, cause) -> None:
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        if listens:
            silent.listen()
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        text = scrape([address], {}, timeout_s=0.05)
    assert text.startswith(f"# no answer from {address}: ")
    assert cause in text
    assert not has_samples(text)
    assert has_samples(f"{text}ray_raytx_open 3\n")


def test_an_agent_that_disconnects_during_its_answer_is_named() -> None:
    with socket.create_server(("127.0.0.1", 0)) as agent, ThreadPoolExecutor() as pool:
        address = f"127.0.0.1:{agent.getsockname()[1]}"
        scraped = pool.submit(scrape, [address], {}, timeout_s=WAIT_S)
        with agent.accept()[0] as connection:
            connection.recv(4096)
            connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 99\r\n\r\nray_raytx_open 3")
    assert scraped.result().startswith(f"# no answer from {address}: ")


def test_the_actors_are_queried_if_the_agents_have_no_metrics(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(
        Deployment, "statuses", lambda _: [msgspec.to_builtins(status_of_a_shard())]
    )
    with in_a_process(tmp_path, 1):
        printed = CliRunner().invoke(cli, ["metrics", "--prometheus", "--data", str(tmp_path)])
    assert printed.stdout.splitlines()[0] == FALLBACK
    assert has_samples(printed.stdout)
    assert "no answer" not in printed.stdout
