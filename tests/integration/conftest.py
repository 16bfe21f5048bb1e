"""One Ray head for the whole session, and a deployment for each file or test."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from integration.shop import Shop, open_shop
from raytx.definitions.settings import Settings
from raytx.deploy.processes.ray_head import leave, open_head

# By default, Ray samples the machine and all processes every 5 s. No test reads these samples.
os.environ["REPORTER_UPDATE_INTERVAL_MS"] = "600000"
# Every actor needs these modules, so the head's fork server imports them once.
MODULES = [
    "raytx.deploy.supervisor.deployment",
    "raytx.actors.shop",
    "raytx.actors.runtime.service_actor",
]


@pytest.fixture
def prompt_stops(monkeypatch: pytest.MonkeyPatch) -> None:
    """Stop a deployment in this process without waiting for work that cannot finish."""
    monkeypatch.setattr("raytx.deploy.in_process.host.FINISH_S_MAX", 0)


@pytest.fixture(scope="session")
def payment_port() -> Iterator[socket.socket]:
    """The port for a test's payment provider; services read it from the head's environment."""
    with socket.create_server(("127.0.0.1", 0)) as port, pytest.MonkeyPatch.context() as changed:
        changed.setenv("RAYTX_PAYMENT_URL", f"http://127.0.0.1:{port.getsockname()[1]}")
        changed.setenv("RAYTX_PAYMENT_SECRET", "sk_test_not_a_real_key")
        yield port


@pytest.fixture(scope="session")
def head(tmp_path_factory: pytest.TempPathFactory, payment_port: socket.socket) -> Iterator[None]:
    tests = str(Path(__file__).parent.parent)
    open_head(tmp_path_factory.mktemp("head") / "token", [tests], dashboard=False, preload=MODULES)
    yield
    leave()


@pytest.fixture
def shop_of(head: None, tmp_path: Path) -> Iterator[Callable[..., Shop]]:
    """Open a stocked shop with given settings; it is closed and audited after the test."""
    opened: list[Shop] = []

    def make(settings: Settings | None = None, **more) -> Shop:
        opened.append(open_shop(tmp_path / "data", settings or Settings(), **more))
        return opened[-1]

    yield make
    for shop in opened:
        shop.close()


@pytest.fixture
def shop(request: pytest.FixtureRequest) -> Shop:
    """A stocked shop that the tests of a file share, with the file's SETTINGS if it has any.

    The shop of tests that need Ray runs there, and that of the others in this process.
    """
    on_ray = request.node.get_closest_marker("needs_ray")
    return request.getfixturevalue("shop_on_ray" if on_ray else "shop_in_process")


@pytest.fixture(scope="module")
def shop_on_ray(request: pytest.FixtureRequest, head: None) -> Iterator[Shop]:
    yield from _shared_shop(request, in_process=False)


@pytest.fixture(scope="module")
def shop_in_process(request: pytest.FixtureRequest) -> Iterator[Shop]:
    yield from _shared_shop(request, in_process=True)


def _shared_shop(request: pytest.FixtureRequest, *, in_process: bool) -> Iterator[Shop]:
    data = request.getfixturevalue("tmp_path_factory").mktemp("shop") / "data"
    opened = open_shop(data, getattr(request.module, "SETTINGS", Settings()), in_process=in_process)
    yield opened
    opened.close()
