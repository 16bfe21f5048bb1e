"""Shares each in-process deployment among the clients of this process."""

from __future__ import annotations

import atexit
import threading
from collections.abc import Callable
from pathlib import Path

from raytx.application.app import App, load_app, same_app
from raytx.definitions.settings import Settings
from raytx.deploy.connection.attachment import Deployment, app_to_start
from raytx.deploy.in_process.host import Host
from raytx.deploy.in_process.loop import LIFETIME
from raytx.errors import DefiniteError, ErrorCode, config_error
from raytx.lending.concurrency.forks import after_fork
from raytx.storage.place import Place


class InProcessDeployment(Deployment):
    """One client's share of a deployment in this process, which stops with the last share."""

    def __init__(self, host: Host, *, owned: bool) -> None:
        super().__init__(host.place, host.record, host.app, owned=owned, used=True, given=host.app)
        self._host = host
        self._listeners: list[Callable[[str], None]] = []
        _HOSTS.shares.setdefault(host, set()).add(self)

    def on_failure(self, listener: Callable[[str], None]) -> None:
        self._listeners.append(listener)
        self._host.on_failure(listener)

    def crash(self, actor: str) -> None:
        """Discard an actor's memory as a kill of its process would, and reopen the actor."""
        self._host.crash(actor)

    def stop(self) -> None:
        self.detach()

    def detach(self) -> None:
        with _HOSTS.lock:
            shares = _HOSTS.shares.get(self._host, set())
            if self in shares:
                shares.remove(self)
                if not shares:
                    try:
                        self._host.finish()
                    finally:
                        _HOSTS.stop(self._host)
            while self._listeners:
                self._host.remove_listener(self._listeners.pop())


def is_hosted(place: Place) -> bool:
    """Return whether a deployment on this data location is running in this process."""
    host = _HOSTS.by_path.get(place.path.resolve())
    return host is not None and not host.failure


def share_or_start(
    place: Place,
    app_path: str | None,
    app: App | None,
    settings: Settings | None,
    *,
    copies_code: bool = True,
    is_object: bool = False,
) -> Deployment:
    """Return a share of the deployment that this process runs on a place, starting it if needed.

    A new definition of the running app, as from a notebook cell that is run again, replaces the
    running deployment.

    Raises:
        DefiniteError: E_DATA_DIR, E_DATA_DIR_IN_USE, E_CONFIG, E_STORE_REFUSED.
        IndefiniteError: E_UNREACHABLE.
    """
    path = place.path.resolve()
    if LIFETIME.get() is not None and (own := _HOSTS.by_path.get(path)) is not None:
        # A handler's client must not keep the deployment alive.
        return Deployment(own.place, own.record, own.app, given=own.app)
    with _HOSTS.lock:
        host = _HOSTS.by_path.get(path)
        if host is not None:
            if not host.failure and not host.has_its_data:
                host.announce_end("its directory was removed")
            if not host.failure and _runs(host, app_path, app):
                return InProcessDeployment(host, owned=False)
            _replace(host)
        if app is None:
            app_path, app, _ = app_to_start(place, app_path, None)
        host = Host(place, app, app_path or "", is_object=is_object)
        _HOSTS.by_path[path] = host
        try:
            host.start(settings, copies_code=copies_code)
        except BaseException:
            _HOSTS.stop(host)
            raise
        return InProcessDeployment(host, owned=True)


def _runs(host: Host, app_path: str | None, app: App | None) -> bool:
    """Return whether a host runs this very app. Raises E_CONFIG if it runs an unrelated app."""
    if app is host.app or (app is None and app_path is None):
        return True
    if app_path and host.app_path and not same_app(app_path, host.app_path):
        raise config_error(
            f"app: the deployment on {host.place.data} runs {host.app_path!r}, not {app_path!r}"
        )
    return app is None and load_app(app_path or "") is host.app


def _replace(host: Host) -> None:
    host.announce_end("this program has connected again with a new app; use the new client")
    if not _HOSTS.stop(host):
        raise DefiniteError(
            ErrorCode.DATA_DIR_IN_USE,
            f"a handler of the last deployment on {host.place.data} is still running in this "
            "process: wait until the handler returns, or restart the program",
        )


class _Hosts:
    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.by_path: dict[Path, Host] = {}
        self.shares: dict[Host, set[InProcessDeployment]] = {}

    def stop(self, host: Host) -> bool:
        """Stop a host, and forget it unless it still holds its data location."""
        self.shares.pop(host, None)
        host.announce_end("its last client in this program was closed")
        if is_released := host.stop():
            self.by_path = {
                path: other for path, other in self.by_path.items() if other is not host
            }
        return is_released

    def stop_all(self) -> None:
        """Stop the deployments of clients that were dropped without being closed."""
        for deployment in [deployment for shares in self.shares.values() for deployment in shares]:
            deployment.detach()

    def leave_to_parent(self) -> None:
        for host in self.by_path.values():
            host.leave_to_parent()
        self.lock = threading.RLock()
        self.by_path = {}
        self.shares = {}


_HOSTS = _Hosts()
after_fork(_HOSTS.leave_to_parent)
atexit.register(_HOSTS.stop_all)
