import asyncio

import pytest

from raytx.errors import IndefiniteError, unreachable_error
from raytx.rpc import connection as sockets
from raytx.rpc.framing import encode
from raytx.rpc.silent_connections import WatchedConnections
from raytx.wire.address import ActorAddress
from unit.waiting import in_virtual_time


class Network:
    """An actor behind connections. A connection that has lost a message stays silent."""

    def __init__(self):
        self.is_down = False
        self.answers_from_s = 0
        self.connections = []
        self.pings = 0

    def renewed(self):
        self.connections.append(Connection(self))
        return self.connections[-1]

    def open_connections(self):
        return sum(not connection.closed.done() for connection in self.connections)


class Connection:
    def __init__(self, network):
        self.network = network
        self.renewed = network.renewed
        self.is_silent = False
        self.busy_until_s = 0
        self.closed = asyncio.get_running_loop().create_future()

    def __call__(self, _actor, method):
        return Port(self, method)

    def progress(self):
        return min(now_s(), self.busy_until_s)

    def close(self):
        if not self.closed.done():
            self.closed.set_result(None)


class Port:
    """The methods "hold" and "send" take as long as their payload says, but only "send" blocks."""

    def __init__(self, connection, method):
        self.connection = connection
        self.method = method

    async def call(self, seconds):
        connection = self.connection
        network = connection.network
        network.pings += self.method == "ping"
        connection.is_silent |= network.is_down
        if self.method == "send":
            connection.busy_until_s = now_s() + seconds
        due_s = max(now_s() + (seconds or 0), connection.busy_until_s, network.answers_from_s)
        wait_s = None if connection.is_silent else due_s - now_s()
        if (await asyncio.wait([connection.closed], timeout=wait_s))[0]:
            raise unreachable_error("the connection broke")
        return b"answer"


def now_s():
    return asyncio.get_running_loop().time()


@pytest.mark.parametrize("down_s", [0.01, 0.5, 10, 600])
@in_virtual_time
async def test_a_lost_call_fails_soon_after_the_network_is_back_and_not_before(down_s):
    network = Network()
    port = WatchedConnections(network)("log", "hold")
    network.is_down = True
    healed_s = now_s() + down_s
    asyncio.get_running_loop().call_at(healed_s, setattr, network, "is_down", False)
    with pytest.raises(IndefiniteError):
        await port.call(0)
    assert healed_s < now_s() < healed_s + 0.6
    assert await port.call(0) == b"answer"
    await asyncio.sleep(1)
    assert network.open_connections() == 1


@pytest.mark.parametrize("slowness", ["hold", "send", "suspended"])
@in_virtual_time
async def test_a_slow_call_keeps_its_connection(slowness):
    network = Network()
    if slowness == "suspended":
        network.answers_from_s = now_s() + 20
    assert await WatchedConnections(network)("log", slowness).call(20) == b"answer"
    await asyncio.sleep(1)
    assert network.open_connections() == 1
    assert not network.connections[0].closed.done()


@in_virtual_time
async def test_a_busy_or_idle_connection_gets_no_pings():
    network = Network()
    port = WatchedConnections(network)("log", "hold")
    for _ in range(100):
        await port.call(0.05)
    await asyncio.sleep(60)
    assert network.pings == 0
    assert len(asyncio.all_tasks()) == 1


class LosesFirstLookup:
    """Ray's calls to an actor that has no socket. The first request for its address is lost."""

    timeout_s = None

    def __init__(self):
        self.calls = 0

    async def call(self, _payload):
        self.calls += 1
        if self.calls == 1:
            await asyncio.Event().wait()
        return encode(ActorAddress("", b""))


@in_virtual_time
async def test_a_call_that_is_still_connecting_fails_without_cancelling_its_caller():
    ray_port = LosesFirstLookup()
    connections = WatchedConnections(sockets.SocketTransport(lambda _actor, _method: ray_port))
    port = connections("log", "append")
    caller = asyncio.create_task(port.call(b""))
    await asyncio.wait([caller], timeout=1)
    assert not caller.cancelled()
    assert isinstance(caller.exception(), IndefiniteError)
    assert await port.call(b"")
    connections.close()
