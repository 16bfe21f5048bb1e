"""A client leaves a gateway's connection only if a new one would work."""

from contextlib import closing

import pytest
from msgspec.structs import replace

from polling import async_until
from raytx.deploy import gateway_client
from raytx.deploy.gateway_client import GatewayTransport
from silencing_proxy import SilencingProxy
from system.deploy.small_deployment import SmallDeployment


@pytest.fixture
def proxied(tmp_path, monkeypatch):
    """A deployment whose record names a proxy as its gateway."""
    monkeypatch.setattr(gateway_client, "PING_S", 0.01)
    monkeypatch.setattr(gateway_client, "SILENT_S", 0.2)
    monkeypatch.setattr(gateway_client, "CONNECT_S_MAX", 0.2)
    deployment = SmallDeployment(tmp_path / "data")
    address = deployment.gateway.address
    with SilencingProxy(address.path) as proxy:
        outside = replace(address, path="", host="127.0.0.1", port=proxy.port)
        record = replace(deployment.record, gateway=outside)
        deployment.directory.write_record(record)
        yield proxy, GatewayTransport(deployment.directory, record, print, print, stays=False)
    deployment.stop()


async def test_a_silent_connection_is_left_once_a_new_one_works(proxied):
    proxy, transport = proxied
    with closing(transport):
        session = await transport.session()
        await session.call("users", 0)
        proxy.prepare = lambda link: link.silence()
        proxy.silence()
        await async_until(lambda: len(proxy.links) > 2)
        assert session.open

        proxy.prepare = lambda _: None
        await async_until(lambda: session.open, False)
        await (await transport.session()).call("users", 0)
