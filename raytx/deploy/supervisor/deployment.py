"""Runs a deployment on Ray: starts it, keeps its record and gateway, and stops it."""

from __future__ import annotations

import atexit
import contextlib
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from raytx.app_code.import_path import code_path, import_path
from raytx.application.app import App
from raytx.definitions.settings import Settings, make_settings
from raytx.deploy.check.check_process import check_deploy
from raytx.deploy.launch import Supervision, check_opening, new_record, open_stores
from raytx.deploy.processes.leftovers import (
    clean_up,
    may_be_of_original,
    may_have_left_actors,
    may_still_be_connected,
)
from raytx.deploy.processes.ray_head import (
    Head,
    abandon,
    exposure_warnings,
    join,
    kill_actors,
    kill_run,
    leave,
    open_head,
    own_processes,
    scrape_nodes,
    server_pids,
    serves_other_data,
    start_dashboard,
)
from raytx.deploy.processes.ray_logs import keep_logs
from raytx.deploy.record import POLL_S, actor_names, marked, with_definitions
from raytx.deploy.supervisor.launcher import Launcher, statuses_of
from raytx.deploy.supervisor.repair import ActorRepair
from raytx.errors import DefiniteError, RaytxError, unreachable_error
from raytx.rpc.gateway import Gateway
from raytx.rpc.ray_calls import RayTransport
from raytx.storage.engines import place_at
from raytx.storage.migrations.formats import is_outdated
from raytx.storage.place import DeploymentRecord, DirectoryLock, Place, starting_again, stopped
from raytx.telemetry.event_log import log_event
from raytx.wire.runs import of_upgrade

_IN_THIS_PROGRAM = Supervision()


class ServingDeployment:
    """The record, the gateway and the repair of the run that a supervisor serves; thread-safe."""

    def __init__(
        self,
        launcher: Launcher,
        supervision: Supervision = _IN_THIS_PROGRAM,
        *,
        may_repair: Callable[[], bool] = lambda: True,
    ) -> None:
        self.launcher = launcher
        self.repair = ActorRepair(launcher, may_repair)
        self.place = launcher.place
        self.record = launcher.record
        self._supervision = supervision
        self._gateway: Gateway | None = None
        self._writing = threading.RLock()
        self._is_over = False

    def serve(self) -> None:
        self._gateway = self._open_gateway(self.record)
        self.record = with_definitions(self.record, self.launcher.definitions)
        self.write(
            state="serving",
            processes=own_processes(),
            servers=server_pids(),
            gateway=self._gateway.address,
        )
        self.repair.start(is_serving=True)

    def announce_switch(self, *, is_switching: bool) -> None:
        while is_switching != self.record.is_switching:
            with self._writing:
                if self._is_over:
                    return
                self.record = replace(self.record, is_switching=is_switching)
                try:
                    # Unlike `write`, this waits for a database that is unavailable.
                    self.place.hand_over(self.record)
                except DefiniteError:
                    # The log is held while the announcement stands, so outlast a full disk.
                    if is_switching:
                        raise
                    stored = self.place.record() or self.record
                    self.record = replace(self.record, is_switching=stored.is_switching)
                else:
                    return
            time.sleep(POLL_S)

    def switch_to(self, launcher: Launcher) -> None:
        """Make a reload's run the current one, durably, and send the clients to its gateway."""
        new = launcher.record
        with self.repair.switching_to(launcher), self._writing:
            if self._is_over:
                raise unreachable_error("the deployment is stopping")
            gateway = self._open_gateway(new)
            # The dashboard may have started since the new record was drafted.
            new = replace(new, gateway=gateway.address, dashboard=self.record.dashboard)
            new = with_definitions(new, launcher.definitions)
            try:
                self.place.hand_over(new)
            except RaytxError:
                # A write that fails may still have replaced the record.
                if self.place.is_shared or self.place.record() != new:
                    gateway.close()
                    raise
            old = self._gateway
            self._gateway = gateway
            self.launcher = launcher
            self.record = new
        if old is not None:
            old.close()

    def note_reload(self, error: str) -> None:
        self.write(reload_error=error, processes=own_processes())

    def write(self, **changes: Any) -> None:
        """Change the record, unless the deployment is ending."""
        with self._writing:
            if not self._is_over:
                self.record = replace(self.record, **changes)
                self.place.write_record(self.record)

    def users(self) -> Sequence[int]:
        return self._gateway.users() if self._gateway else self._supervision.users

    def _open_gateway(self, record: DeploymentRecord) -> Gateway:
        return Gateway(
            partial(RayTransport, record.namespace),
            partial(statuses_of, record),
            scrape_nodes,
            self._supervision.unused,
            for_any_host=self.place.is_shared and not record.own_head,
            returning=self.users(),
        )

    def _end_writes(self) -> None:
        with self._writing:
            self._is_over = True


class HostedDeployment(ServingDeployment):
    """The deployment that this process runs, on the Ray cluster to which it is connected."""

    def __init__(self, launcher: Launcher, lock: DirectoryLock, supervision: Supervision) -> None:
        super().__init__(launcher, supervision)
        self._lock: DirectoryLock | None = lock

    def stop(self) -> None:
        """Stop the deployment. This method is idempotent."""
        if self._lock is None:
            return
        atexit.unregister(self.stop)
        lock = self._lock
        self._lock = None
        try:
            # A full disk must not keep the actors running.
            with self._writing:
                with contextlib.suppress(RaytxError):
                    self.write(state="stopping", gateway=None)
                self._end_writes()
            if self._gateway is not None:
                self._gateway.close()
            self.repair.close()
            kill_run(self.record)
            leave()
            with contextlib.suppress(RaytxError):
                self.place.write_record(stopped(self.record))
        finally:
            self.place.release()
            lock.release()

    def start_dashboard(self) -> None:
        """Start the dashboard, if it is enabled.

        If the dashboard fails to start, the deployment keeps serving.
        """
        if not self.record.dashboard:
            return
        dashboard = ""
        try:
            try:
                start_dashboard()
                dashboard = self.record.dashboard
            finally:
                self.write(dashboard=dashboard, processes=own_processes())
        except RaytxError as error:
            log_event("dashboard_failed", level="WARNING", code=error.code, message=error.message)

    def abandon(self, crash: str) -> None:
        """Kill a private head that has lost a server. This process must then re-execute itself."""
        atexit.unregister(self.stop)
        self._end_writes()
        self.repair.close(wait_s=0)
        keep_logs(Path(self.record.temp_dir), self.place.path)
        abandon()
        self.place.write_record(starting_again(self.record, crash))
        if self._lock is not None:
            self._lock.release()


def start_deployment(
    data_dir: Path | str,
    app_path: str,
    settings: Settings | None = None,
    *,
    lock: DirectoryLock | None = None,
    address: str | None = None,
    dashboard: bool = False,
    supervision: Supervision = _IN_THIS_PROGRAM,
    progress: Callable[[str], None] = lambda _: None,
) -> HostedDeployment:
    """Run a deployment for as long as this process lives, creating its databases if needed.

    By default, `settings` are those of the last start, without simulated failures. If the caller
    passes the directory's `lock`, the caller still holds the lock after a failed start. `address`
    names a cluster that includes this machine. Without an address, a private head is started.
    `dashboard` does not start the dashboard, but only reserves an address for `start_dashboard`.
    After an error, nothing is left running.

    Raises:
        DefiniteError: E_DATA_DIR, E_DATA_DIR_IN_USE, E_CONFIG, E_STORE_REFUSED.
        IndefiniteError: E_UNREACHABLE if Ray or an actor did not start.
    """
    place = place_at(data_dir)
    code = supervision.code
    app, definitions, warnings = check_opening(place, app_path, settings, code)
    check = partial(
        check_deploy, place, app_path, code, import_path(), progress, definitions=definitions
    )
    with contextlib.ExitStack() as undo:
        lock = _take(place, lock, supervision, undo, progress)
        check()
        last, until_removed = _clean_up_last_run(place, undo)
        manifest = open_stores(
            place, app, progress, is_takeover=may_still_be_connected(place, last)
        )
        settings = settings or make_settings(**place.settings())
        record = new_record(place, manifest.log, app, app_path, settings, supervision=supervision)
        if is_outdated(place):
            record = marked(record, of_upgrade)
        _begin_run(place, record, undo)
        progress("starting Ray" if address is None else f"joining Ray at {address}")
        head = _connect(place, record, app, address, progress, dashboard=dashboard)
        undo.callback(leave)
        record = on_head(record, head, warnings)
        launcher = Launcher(place, record, app, head, definitions)
        launcher.check_nodes(progress)
        place.write_record(record)
        _remove_last_run(place, last, check)
        until_removed.pop_all()
        deployment = _serve(HostedDeployment(launcher, lock, supervision), undo, progress)
        undo.pop_all()
    atexit.register(deployment.stop)
    return deployment


def _take(
    place: Place,
    lock: DirectoryLock | None,
    supervision: Supervision,
    undo: contextlib.ExitStack,
    progress: Callable[[str], None],
) -> DirectoryLock:
    if lock is None:
        lock = place.lock()
        undo.callback(lock.release)
    place.acquire(supervision.must_stop, waiting=progress if supervision.stays else None)
    undo.callback(place.release)
    return lock


def _clean_up_last_run(
    place: Place, undo: contextlib.ExitStack
) -> tuple[DeploymentRecord | None, contextlib.ExitStack]:
    """Return a killed run's record, and the part of `undo` to drop once its actors are removed."""
    last = clean_up(place)
    until_removed = undo.enter_context(contextlib.ExitStack())
    if last is not None and may_have_left_actors(last) and not place.is_shared:
        # Only that record names the actors, so a start that fails must put it back.
        until_removed.callback(place.write_record, last)
    return last, until_removed


def _serve(
    deployment: HostedDeployment, undo: contextlib.ExitStack, progress: Callable[[str], None]
) -> HostedDeployment:
    undo.callback(kill_actors, deployment.record.namespace, actor_names(deployment.record))
    deployment.launcher.create_all(progress)
    deployment.launcher.await_serving(progress)
    deployment.serve()
    return deployment


def _begin_run(place: Place, record: DeploymentRecord, undo: contextlib.ExitStack) -> None:
    place.begin_run(record.run)
    place.write_record(record)
    is_retried = record.guardian and record.crash
    after_failure = starting_again(record, record.crash) if is_retried else stopped(record)
    undo.callback(place.write_record, after_failure)


def _remove_last_run(
    place: Place, last: DeploymentRecord | None, check: Callable[[], None]
) -> None:
    if last is not None and may_be_of_original(place, last) and serves_other_data(place, last):
        return
    if last is not None and not last.own_head:
        kill_run(last)
    if last is not None and last.address:
        # Check the code again, because the actors of a killed supervisor may have begun more
        # transactions since the first check.
        check()


def _connect(
    place: Place,
    record: DeploymentRecord,
    app: App,
    address: str | None,
    progress: Callable[[str], None],
    *,
    dashboard: bool,
) -> Head:
    if address:
        return join(address, None)
    return open_own_head(place.token_path, record, app, progress, dashboard=dashboard)


def open_own_head(
    token_path: Path,
    record: DeploymentRecord,
    app: App,
    progress: Callable[[str], None],
    *,
    dashboard: bool,
) -> Head:
    entries = [*code_path(), *record.app_path]
    preload = _modules(app, record.app)
    return open_head(
        token_path,
        entries,
        dashboard=dashboard,
        preload=preload,
        app_path=record.app,
        progress=progress,
    )


def _modules(app: App, app_path: str) -> list[str]:
    classes = (service.actor_class() for service in app.services)
    modules = [__name__, app_path.partition(":")[0], *(found.__module__ for found in classes)]
    return [name for name in dict.fromkeys(modules) if name.startswith("raytx.")]


def on_head(record: DeploymentRecord, head: Head, warnings: list[str]) -> DeploymentRecord:
    return replace(
        record,
        address=head.address,
        own_head=head.own,
        dashboard=head.dashboard,
        temp_dir=str(head.temp_dir or ""),
        token_path=str(head.token_path or ""),
        warnings=[*warnings, *exposure_warnings(head.address)],
    )
