"""Runs a deployment on Ray: starts its actors, reports their status, and stops exactly them.

Only this file sets options of actors.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import time
import uuid
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec
import ray
from ray.exceptions import RayActorError, RayError

from raytx.orchestrator.core.admission import newest
from raytx.orchestrator.core.settings import PROTOCOL_VERSION, Settings, make_settings
from raytx.orchestrator.deploy.attachment import (
    START_S_MAX,
    STATUS_S,
    Deployment,
    actor_names,
    attach,
    import_app,
    unreachable,
)
from raytx.orchestrator.deploy.exposure import exposure_warnings
from raytx.orchestrator.deploy.leftovers import clean_up
from raytx.orchestrator.deploy.ray_head import (
    Head,
    abandon,
    join,
    keep_warm_workers,
    leave,
    open_head,
    own_address,
    own_processes,
    server_pids,
    start_dashboard,
)
from raytx.orchestrator.errors import DefiniteError, ErrorCode, IndefiniteError
from raytx.orchestrator.import_path import CODE_PATH, code_path, import_path
from raytx.orchestrator.rpc.gateway import Gateway
from raytx.orchestrator.rpc.ray_calls import RayTransport
from raytx.orchestrator.rpc.transport import LOG_ACTOR, service_actor, shard_actor
from raytx.orchestrator.runtime.app import App
from raytx.orchestrator.runtime.input_fields import fields_of
from raytx.orchestrator.runtime.participant import (
    NOT_ON_A_DIRECTORY,
    ParticipantSpec,
    refuse_own_tables,
)
from raytx.orchestrator.shard.actor import Shard, ShardSpec
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.storage.place import (
    DIRECTORY_SCHEMA,
    DeploymentRecord,
    DirectoryLock,
    Place,
    starting_again,
    stopped,
)
from raytx.orchestrator.storage.processes import this_process
from raytx.orchestrator.storage.sqlite.file_system import check_nodes
from raytx.orchestrator.telemetry.tracer import check_tracing
from raytx.orchestrator.transaction_log.actor import LogSpec, TransactionLog
from raytx.orchestrator.transaction_log.names import check_faults

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from raytx.orchestrator.deploy.code_copy import DeployedCode

__all__ = [
    "Deployment",
    "HostedDeployment",
    "attach",
    "find_actor",
    "remove_actors",
    "start_deployment",
]

# Between two status calls to an actor that starts: Ray has no event for it
_POLL_S = 0.05
# Calls of `exchange` wait inside an actor, so it needs many at a time
_CONCURRENCY = 10_000
# The share that an actor takes of a node's resource: it names the node and limits nothing
_RESOURCE_SHARE = 0.001


class Supervision(NamedTuple):
    """How a supervisor runs its deployment.

    Attributes:
        stays: whether it runs until it is stopped (`raytx up`), even if no program uses it.
        unused: see `Gateway`.
        code: the copy of the app's code that this process imports from (`code_path`); None for the
            files as they are.
        reload_error: why the code of the last `raytx reload` does not run.
    """

    stays: bool = False
    unused: Callable[[], None] | None = None
    code: DeployedCode | None = None
    reload_error: str = ""


_IN_THIS_PROGRAM = Supervision()


class HostedDeployment:
    """The deployment that this process runs, on the Ray cluster to which it is connected.

    Attributes:
        record: the content of `deployment.json`.
    """

    def __init__(
        self, place: Place, record: DeploymentRecord, app: App, lock: DirectoryLock
    ) -> None:
        self.record, self.app, self.settings = record, app, Settings.model_validate(record.settings)
        self._place = place
        self._lock: DirectoryLock | None = lock
        self._gateway: Gateway | None = None

    def __repr__(self) -> str:
        data = str(self._place.path)
        return f"HostedDeployment(data={data!r}, namespace={self.record.namespace!r})"

    def serve(self, unused: Callable[[], None] | None = None) -> None:
        """Let clients in, and write the gateway's address to the data directory.

        Args:
            unused: see `Gateway`; None for a deployment that stays without users.
        """
        self._gateway = Gateway(partial(RayTransport, self.record.namespace), self.statuses, unused)
        self._write(
            state="serving",
            processes=own_processes(),
            servers=server_pids(),
            gateway=self._gateway.address,
        )

    def statuses(self, timeout_s: float = STATUS_S) -> list[dict[str, Any]]:
        """See `Deployment.statuses`."""
        names, handles = actor_names(self.record), {}
        for name in names:
            with contextlib.suppress(IndefiniteError):
                handles[name] = find_actor(self.record.namespace, name)
        found = dict(_ask(handles, timeout_s))
        return [found.get(name) or unreachable(name, "") for name in names]

    def stop(self, *, again: bool = False) -> None:
        """End the deployment; harmless when repeated.

        Accepted transactions are durable, and continue at the next start.

        Args:
            again: whether this process starts it again at once.
        """
        if self._lock is None:
            return
        atexit.unregister(self.stop)
        lock, self._lock = self._lock, None
        try:
            self._write(state="stopping", gateway=None)
            if self._gateway is not None:
                self._gateway.close()
            _kill(self.record.namespace, actor_names(self.record))
            leave()
            self._place.write_record(starting_again(self.record) if again else stopped(self.record))
        finally:
            lock.release()

    def start_dashboard(self) -> None:
        """Start the own head's dashboard, if it has an address, and wait until it listens.

        That takes 10 s or more.

        Raises:
            IndefiniteError: E_UNREACHABLE: it did not start; the deployment serves without it.
        """
        if self.record.dashboard:
            dashboard = self.record.dashboard
            try:
                start_dashboard()
            except IndefiniteError:
                dashboard = ""
                raise
            finally:
                self._write(dashboard=dashboard, processes=own_processes())

    def abandon(self) -> None:
        """End an own head that lost a server; this process must execute itself again after that."""
        atexit.unregister(self.stop)
        abandon()
        self._place.write_record(starting_again(self.record))
        if self._lock is not None:
            self._lock.release()

    def _write(self, **changes: Any) -> None:
        self.record = _changed(self.record, **changes)
        self._place.write_record(self.record)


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
    """Run a deployment on a data directory, for as long as this process lives.

    The databases are created if the directory is new.

    Args:
        data_dir: the data directory; nothing else may run on it.
        app_path: import path of the app, `package.module:attribute`.
        settings: None for those of the last start there (without simulated failures), else the
            defaults.
        lock: the directory's, where this process has it already; the caller keeps it if this fails.
        address: of a Ray cluster to run on, which includes this machine; None for a private head.
        dashboard: whether to choose an address for Ray's dashboard on an own head;
            `start_dashboard` starts it.
        supervision: how this process runs it, if this is a supervisor.
        progress: called with what is being done.

    Raises:
        DefiniteError: E_DATA_DIR, E_DATA_DIR_IN_USE, E_CONFIG, E_STORE_REFUSED; nothing is left
            running.
        IndefiniteError: E_UNREACHABLE: Ray or an actor did not start; nothing is left running.
    """
    place = place_at(data_dir)
    app = import_app(app_path, import_path())
    for service in app.services:
        service.check_settings()
    if not place.is_shared:
        refuse_own_tables(app.services, NOT_ON_A_DIRECTORY)
    check_faults(settings.faults if settings else (), app)
    warnings = place.check_location()
    place.prepare()
    with contextlib.ExitStack() as undo:
        if lock is None:
            lock = place.lock()
            undo.callback(lock.release)
        last = clean_up(place)
        manifest = place.create_stores(app.by_service, progress)
        settings = settings or make_settings(**place.settings())
        check_tracing(settings.tracing)
        record = _new_record(manifest.log, app, app_path, settings, supervision)
        place.begin_run(record.run)
        place.write_record(record)
        undo.callback(place.write_record, stopped(record))
        progress("starting Ray" if address is None else f"joining Ray at {address}")
        head = (
            join(address, None) if address else _open_head(place, record, app, dashboard=dashboard)
        )
        undo.callback(leave)
        _check_store_nodes(place.path, settings, head)
        place.write_record(
            record := _on_head(
                record, head, [*warnings, *(supervision.code.warnings if supervision.code else [])]
            )
        )
        if last is not None and not last.own_head:
            _kill(last.namespace, actor_names(last))
        undo.callback(_kill, record.namespace, actor_names(record))
        deployment = HostedDeployment(place, record, app, lock)
        _launch(deployment, place.data, head, progress)
        keep_warm_workers()
        deployment.serve(supervision.unused)
        undo.pop_all()
    atexit.register(deployment.stop)
    return deployment


def find_actor(namespace: str, name: str) -> Any:
    """Return the Ray handle of an actor, in a process that is connected to its cluster.

    Raises:
        IndefiniteError: E_UNREACHABLE: the actor does not run now.
    """
    # Otherwise Ray would start a cluster of its own to look in
    if not ray.is_initialized():
        raise IndefiniteError(
            ErrorCode.UNREACHABLE, f"actor {name}: this process is not connected to Ray any more"
        )
    try:
        return ray.get_actor(name, namespace=namespace)
    except (ValueError, RayError, ConnectionError) as error:
        raise IndefiniteError(
            ErrorCode.UNREACHABLE, f"actor {name}: {_first_line(error)}"
        ) from None


def remove_actors(record: DeploymentRecord) -> None:
    """Remove the actors that a killed supervisor left on a joined cluster.

    Raises:
        IndefiniteError: E_UNREACHABLE: the cluster does not answer.
    """
    join(record.address, None)
    _kill(record.namespace, actor_names(record))
    leave()


def _open_head(place: Place, record: DeploymentRecord, app: App, *, dashboard: bool) -> Head:
    return open_head(
        place.token_path,
        [*code_path(), *record.app_path],
        dashboard=dashboard,
        preload=_modules(app, record.app),
    )


def _modules(app: App, app_path: str) -> list[str]:
    """Return the modules of all actors: every worker imports them before it knows its actor."""
    classes = (service.actor_class() for service in app.services)
    return list(
        dict.fromkeys(
            [__name__, app_path.partition(":")[0], *(found.__module__ for found in classes)]
        )
    )


def _new_record(
    log_uuid: str, app: App, app_path: str, settings: Settings, supervision: Supervision
) -> DeploymentRecord:
    run = uuid.uuid4().hex[:12]
    return DeploymentRecord(
        schema=DIRECTORY_SCHEMA,
        protocol=PROTOCOL_VERSION,
        state="starting",
        namespace=f"raytx-{log_uuid[:8]}-{run}",
        run=run,
        app=app_path,
        app_path=import_path(),
        settings=settings.model_dump(mode="json"),
        owner=this_process(),
        keeper=supervision.stays,
        code=supervision.code.digest if supervision.code else "",
        reload_error=supervision.reload_error,
        services=[service.name for service in app.services],
        shards=settings.shards,
        input_fields={name: fields_of(saga) for name, saga in newest(app.sagas).items()},
    )


def _check_store_nodes(path: Path, settings: Settings, head: Head) -> None:
    resource = settings.store_resource
    if resource and not head.own:
        check_nodes(
            path,
            resource,
            [
                node["NodeManagerHostname"]
                for node in ray.nodes()
                if node["Alive"] and resource in node["Resources"]
            ],
        )


def _on_head(record: DeploymentRecord, head: Head, warnings: list[str]) -> DeploymentRecord:
    return _changed(
        record,
        address=head.address,
        own_head=head.own,
        dashboard=head.dashboard,
        temp_dir=str(head.temp_dir or ""),
        token_path=str(head.token_path or ""),
        warnings=[*warnings, *exposure_warnings(head.address)],
    )


def _changed(record: DeploymentRecord, **changes: Any) -> DeploymentRecord:
    return msgspec.structs.replace(record, **changes)


class _Launch(NamedTuple):
    """One actor to create."""

    name: str
    actor_class: type
    spec: msgspec.Struct


def _launches(deployment: HostedDeployment, data_dir: str) -> list[_Launch]:
    settings, app_path = deployment.settings.pack(), deployment.record.app
    namespace = deployment.record.namespace
    run = deployment.record.run
    shards = deployment.settings.shards
    log = LogSpec(data_dir=data_dir, deployment=namespace, run=run, settings=settings)
    launches = [_Launch(LOG_ACTOR, TransactionLog, log)]
    for service in deployment.app.services:
        participant = ParticipantSpec(service.name, app_path, data_dir, namespace, run, settings)
        launches.append(_Launch(service_actor(service.name), service.actor_class(), participant))
    for index in range(shards):
        shard = ShardSpec(index, shards, app_path, data_dir, namespace, run, settings)
        launches.append(_Launch(shard_actor(index), Shard, shard))
    return launches


def _launch(
    deployment: HostedDeployment, data: str, head: Head, progress: Callable[[str], None]
) -> None:
    """Create all actors at once, then wait for all together."""
    options: dict[str, Any] = {
        "namespace": deployment.record.namespace,
        "lifetime": "detached",
        "max_restarts": -1,
        "max_task_retries": 0,
        "num_cpus": 0,
        "enable_task_events": False,
        "max_concurrency": _CONCURRENCY,
    }
    if not head.own:
        options["runtime_env"] = {
            "env_vars": {
                "PYTHONPATH": os.pathsep.join([*code_path(), *import_path()]),
                CODE_PATH: os.pathsep.join(code_path()),
            }
        }
    handles = {
        launch.name: ray.remote(launch.actor_class)
        .options(name=launch.name, **options, **_placement(launch, deployment.settings, head))
        .remote(launch.spec)
        for launch in _launches(deployment, data)
    }
    progress(f"starting {len(handles)} actors")
    _await_serving(handles, progress)


def _placement(launch: _Launch, settings: Settings, head: Head) -> dict[str, Any]:
    """Return the resource that places an actor.

    It is the one that the settings name, else that of this node, which has the databases.
    """
    if head.own:
        return {}
    resource = settings.shard_resource if launch.actor_class is Shard else settings.store_resource
    if resource:
        return {"resources": {resource: _RESOURCE_SHARE}}
    # A node has this resource again after its raylet died
    return {"resources": {f"node:{own_address()}": _RESOURCE_SHARE}}


def _await_serving(handles: dict[str, Any], progress: Callable[[str], None]) -> None:
    end_s = time.monotonic() + START_S_MAX
    waiting = dict(handles)
    while waiting:
        last: dict[str, dict[str, Any]] = {}
        for name, status in _ask(waiting, STATUS_S):
            last[name] = status
            if status["state"] == "refused":
                raise DefiniteError(ErrorCode.STORE_REFUSED, f"{name}: {_describe(status)}")
            if status["state"] == "failed":
                raise IndefiniteError(
                    ErrorCode.UNREACHABLE, f"{name} failed to start: {_describe(status)}"
                )
            if status["state"] == "serving":
                del waiting[name]
                progress(f"{name} serves ({len(handles) - len(waiting)} of {len(handles)})")
        if waiting and time.monotonic() > end_s:
            slow = ", ".join(f"{name} ({_describe(last.get(name, {}))})" for name in waiting)
            raise IndefiniteError(
                ErrorCode.UNREACHABLE, f"not serving after {START_S_MAX:.0f} s: {slow}"
            )
        if waiting:
            time.sleep(_POLL_S)


def _ask(handles: Mapping[str, Any], timeout_s: float) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield every actor's status as it arrives, but none that takes longer than `timeout_s`."""
    end_s = time.monotonic() + timeout_s
    asked = {handle.status.remote(): name for name, handle in handles.items()}
    while asked:
        ready, _ = ray.wait(list(asked), num_returns=1, timeout=max(end_s - time.monotonic(), 0))
        if not ready:
            return
        name = asked.pop(ready[0])
        try:
            yield name, msgspec.msgpack.decode(ray.get(ready[0]))
        except RayActorError as error:
            failed = error.actor_init_failed
            yield (
                name,
                unreachable(name, _last_line(error)) | ({"state": "failed"} if failed else {}),
            )
        except RayError as error:
            yield name, unreachable(name, _first_line(error))


def _describe(status: dict[str, Any]) -> str:
    return str(status.get("detail") or status.get("state") or "no answer")


def _kill(namespace: str, names: list[str]) -> None:
    for name in names if ray.is_initialized() else []:
        with contextlib.suppress(ValueError, RayError, ConnectionError):
            ray.kill(ray.get_actor(name, namespace=namespace), no_restart=True)


def _first_line(error: Exception) -> str:
    return str(error).strip().partition("\n")[0] or type(error).__name__


def _last_line(error: Exception) -> str:
    return str(error).strip().rpartition("\n")[2] or type(error).__name__
