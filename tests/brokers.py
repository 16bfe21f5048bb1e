"""Message brokers on loopback, and the programs of the guide to queues."""

import json
import os
import signal
import socket
import subprocess
import sys
import threading
from contextlib import ExitStack, contextmanager, suppress

import psutil

from child_processes import ChildProcess
from manual import PRESENT
from polling import until
from raytx import TransactionQuery, connect
from signals import send_signal

RABBITMQ = "/usr/lib/rabbitmq/bin/rabbitmq-server"
# The guide's flow, with other after-commit steps.
_VARIANT = """
from cards import cards
from queued_orders import Order
from raytx import App, Flow, Tx
{definitions}

async def place(tx: Tx, order: Order) -> None:
    await tx.step(cards.prepare_charge, order.charge)
    for handler in handlers:
        tx.after_commit(handler, order.id)

services = [cards, *(handler.__self__ for handler in handlers)]
app = App(services=services, flows=[Flow(name="order", input=Order, run=place, services=services)])
"""
DECLINED_MINOR = 100_000
BAD_MESSAGES = [b"", b"\xff{", b"[]", b"{}", b'{"id": "no charge"}', b"[" * 5_000]


def message(order, amount_minor=500):
    charge = {"card": "tok_1", "amount_minor": amount_minor}
    return json.dumps({"id": str(order), "charge": charge}).encode()


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def _listens(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class Program:
    """A process that can be killed together with its children, and started again."""

    def __init__(self, command, folder, port=0, **variables):
        self._command = command
        self._folder = folder
        self._port = port
        self._variables = variables

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self.kill()

    def start(self):
        environment = os.environ | self._variables
        self.process = subprocess.Popen(self._command, cwd=self._folder, env=environment)
        if self._port:
            until(lambda: self.process.poll() is not None or _listens(self._port))
            sockets = [one for process in self._tree() for one in process.net_connections()]
            addresses = {one.laddr.ip for one in sockets if one.status == psutil.CONN_LISTEN}
            assert addresses in ({"127.0.0.1"}, {"127.0.0.1", "::1"})

    def kill(self):
        for process in self._tree():
            with suppress(ProcessLookupError):
                send_signal(process, signal.SIGKILL)
        self.process.wait()
        if self._port:
            # A child that owns the port may outlive its parent for a moment.
            until(lambda: _listens(self._port), False)

    def _tree(self):
        if self.process.poll() is not None:
            return []
        root = psutil.Process(self.process.pid)
        return [root, *root.children(recursive=True)]


def script(name, folder):
    return Program([sys.executable, f"{name}.py"], folder)


@contextmanager
def restarted(name, folder):
    """Run a script as a service manager would; yield the list of its processes so far."""
    runs = []
    stop = threading.Event()

    def keep():
        while not stop.wait(1 if runs else 0):
            with ChildProcess([sys.executable, f"{name}.py"], cwd=folder) as process:
                runs.append(process)
                while process.poll() is None and not stop.wait(0.1):
                    pass
                send_signal(process, signal.SIGKILL)

    thread = threading.Thread(target=keep)
    thread.start()
    try:
        yield until(lambda: runs)
    finally:
        stop.set()
        thread.join()


@contextmanager
def redis_server(folder, monkeypatch):
    port = free_port()
    monkeypatch.setenv("REDIS_URL", f"redis://127.0.0.1:{port}")
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with Program(command, folder, port) as server:
        yield server


@contextmanager
def rabbitmq_server(folder, monkeypatch):
    port = free_port()
    names = free_port()
    monkeypatch.setenv("AMQP_URL", f"amqp://127.0.0.1:{port}/")
    erlang = {"HOME": str(folder), "ERL_EPMD_PORT": str(names), "ERL_EPMD_ADDRESS": "127.0.0.1"}
    options = {
        "NODENAME": "test@localhost",
        "NODE_IP_ADDRESS": "127.0.0.1",
        "NODE_PORT": port,
        "DIST_PORT": free_port(),
        "SERVER_ADDITIONAL_ERL_ARGS": "-kernel inet_dist_use_interface {127,0,0,1}",
        "MNESIA_BASE": folder / "rabbitmq",
        "LOG_BASE": folder / "rabbitmq-logs",
        "ENABLED_PLUGINS_FILE": folder / "no-plugins",
    }
    variables = erlang | {f"RABBITMQ_{name}": str(value) for name, value in options.items()}
    with ExitStack() as stack:
        # Erlang would otherwise start its name server as a daemon, which outlives the test.
        stack.enter_context(Program(["epmd"], folder, names, **erlang))
        yield stack.enter_context(Program([RABBITMQ], folder, port, **variables))


@contextmanager
def shop(folder, monkeypatch, definitions="handlers = []", manual=PRESENT):
    """Run the guide's app in another process, with these after-commit steps; yield a client."""
    manual.write_examples(folder)
    (folder / "variant.py").write_text(_VARIANT.format(definitions=definitions))
    monkeypatch.setenv("RAYTX_DATA", str(folder / "data"))
    host = "import raytx, sys\nwith raytx.connect('data', app='variant:app', in_process=True):"
    command = [sys.executable, "-c", f"{host} print(flush=True); sys.stdin.read()"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with ChildProcess(command, cwd=folder, **pipes) as process:
        assert process.stdout.readline()
        with joined(folder) as client:
            yield client


@contextmanager
def joined(folder):
    """Connect, and afterwards forget the examples that the client has imported."""
    path = list(sys.path)
    modules = set(sys.modules)
    try:
        with connect(folder / "data", start=False) as client:
            yield client
    finally:
        sys.path[:] = path
        for name in sys.modules.keys() - modules:
            if (folder / f"{name}.py").exists():
                del sys.modules[name]


def outcomes(client):
    """Return the code of each decided order by its id; a commit has the code ""."""
    found = client.transactions(TransactionQuery(limit=1_000)).answer()
    return {one.key.removeprefix("order/"): one.code for one in found if one.decided_ms}
