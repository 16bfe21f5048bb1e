"""The clients of this process, and what happens to them at a fork, at exit, and once dropped."""

# ruff: noqa: SLF001 - this is part of the client

import multiprocessing.util
import sys
import threading
import weakref
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from raytx.client.connection import Connection, InheritedConnection
from raytx.deploy.connection.attachment import Deployment
from raytx.lending.concurrency.forks import after_fork, notice_fork
from raytx.rpc.connection import leave_sessions_to_parent


class OpenClient(Protocol):
    deployment: Deployment
    _connection: Connection | InheritedConnection

    def leave_to_parent(self) -> None: ...

    def _close_and_log(self, timeout_s: float | None = None) -> None: ...

    def _hand_over(self, timeout_s: float | None) -> None: ...

    def _report(self) -> None: ...

    def _disconnect(self) -> None: ...


class OpenClients:
    def __init__(self) -> None:
        self._reachable: weakref.WeakSet[OpenClient] = weakref.WeakSet()
        self._dropped: set[OpenClient] = set()
        # One dropped client keeps each embedded deployment running, so that the garbage collector
        # never decides when a deployment stops.
        self._keepers: dict[Path, OpenClient] = {}
        self._lock = threading.Lock()

    def add(self, client: OpenClient) -> None:
        self._reachable.add(client)

    def discard(self, client: OpenClient) -> None:
        self._reachable.discard(client)
        self._dropped.discard(client)

    def drop(self, client: OpenClient, connection: Connection) -> None:
        """Free a client once its requests are answered. This is safe to call in a finalizer."""

        def start() -> None:
            thread = threading.Thread(target=self._free, args=[client], name="raytx-close")
            # Python refuses to start a thread while the program exits.
            with suppress(RuntimeError):
                thread.start()

        self._dropped.add(client)
        connection.when_idle(start)

    def close_all(self) -> None:
        notice_fork()
        is_interrupted = isinstance(getattr(sys, "last_value", None), KeyboardInterrupt)
        # In an interactive session, the last exception did not end the program.
        timeout_s = 0 if is_interrupted and not hasattr(sys, "ps1") else None
        clients = {*self._reachable, *self._dropped}
        # Close none before all have handed over, because a copy needs another client's connection.
        for client in clients:
            client._hand_over(timeout_s)
        for client in clients:
            client._close_and_log(0)

    def close_with_worker(self) -> None:
        """Close the clients when this `multiprocessing` worker ends, which skips `atexit`."""
        multiprocessing.util.Finalize(None, self._close_last, exitpriority=0)

    def leave_to_parent(self) -> None:
        leave_sessions_to_parent()
        for client in {*self._reachable, *self._dropped}:
            client.leave_to_parent()
        self._dropped = set()
        self._keepers = {}
        self._lock = threading.Lock()

    def _close_last(self) -> None:
        """Close the clients after the threads that keep the process alive, which may use them."""
        if _other_threads():
            threading.Thread(target=self._close_after_threads, name="raytx-exit").start()
        else:
            self.close_all()

    def _close_after_threads(self) -> None:
        while threads := _other_threads():
            threads[0].join()
        self.close_all()

    def _free(self, client: OpenClient) -> None:
        client._report()
        deployment = client.deployment
        if deployment.used and not deployment.record.keeper:
            with self._lock:
                keeper = self._keepers.setdefault(deployment.data_dir, client)
                if keeper._connection.has_failed:
                    self._keepers[deployment.data_dir] = client
                    client = keeper
                elif keeper is client:
                    return
        self.discard(client)
        client._disconnect()


def _other_threads() -> list[threading.Thread]:
    own = (threading.current_thread(), threading.main_thread())
    alive = (thread for thread in threading.enumerate() if thread.is_alive())
    return [thread for thread in alive if not thread.daemon and thread not in own]


CLIENTS = OpenClients()
after_fork(CLIENTS.leave_to_parent)
multiprocessing.util.register_after_fork(CLIENTS, OpenClients.close_with_worker)
# This process is a worker that has imported raytx after its start.
if multiprocessing.parent_process() is not None:
    CLIENTS.close_with_worker()
