"""Runs a deployment on Ray: checks the nodes, then starts, monitors and stops its actors.

Only this file sets actor options.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import socket
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import cache, cached_property, partial
from pathlib import Path
from typing import Any, TypeVar

import msgspec
import ray
from msgspec.structs import replace
from ray.exceptions import GetTimeoutError, RayActorError, RayError
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from raytx.orchestrator.app_code.import_path import CODE_PATH, code_path, import_path, join_paths
from raytx.orchestrator.app_code.user_code import describe_failure
from raytx.orchestrator.definitions.settings import Settings, make_settings
from raytx.orchestrator.deploy.check.app_definitions import definitions_of
from raytx.orchestrator.deploy.check.check_process import check_deploy
from raytx.orchestrator.deploy.check.migration_check import PROGRESS_S
from raytx.orchestrator.deploy.launch import (
    Supervision,
    checked_app,
    launches_of,
    new_record,
    prepare_place,
    refusal_of,
)
from raytx.orchestrator.deploy.leftovers import clean_up
from raytx.orchestrator.deploy.own_databases import refuse_connected_original
from raytx.orchestrator.deploy.ray_logs import keep_logs
from raytx.orchestrator.deploy.record import (
    START_S_MAX,
    STATUS_S,
    actor_names,
    unreachable,
    with_definitions,
)
from raytx.orchestrator.deploy.supervisor.ray_head import (
    Head,
    abandon,
    exposure_warnings,
    find_actor,
    first_line,
    join,
    kill_actors,
    kill_run,
    leave,
    open_head,
    own_address,
    own_processes,
    scrape_nodes,
    server_pids,
    start_dashboard,
    upload_folder,
)
from raytx.orchestrator.deploy.supervisor.worker_setup import RUN
from raytx.orchestrator.errors import (
    DefiniteError,
    IndefiniteError,
    RaytxError,
    config_error,
    unreachable_error,
)
from raytx.orchestrator.patience import Patience, stretched
from raytx.orchestrator.rpc.gateway import Gateway
from raytx.orchestrator.rpc.ray_calls import RayTransport, namespace_of
from raytx.orchestrator.rpc.transport import LOG_ACTOR
from raytx.orchestrator.runtime.app import App, load_app
from raytx.orchestrator.shard.actor import Shard
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.storage.place import (
    Definitions,
    DeploymentRecord,
    DirectoryLock,
    Place,
    starting_again,
    stopped,
)
from raytx.orchestrator.storage.sqlite.file_system import check_nodes
from raytx.orchestrator.telemetry.event_log import log_event
from raytx.orchestrator.wire.runs import is_reload

# The interval between status calls to a starting actor. Polling is needed because Ray provides no
# event when the actor is ready.
_POLL_S = 0.05
# Calls to `exchange` block inside the actor, so it must allow many concurrent calls.
_CONCURRENCY = 10_000
# The fraction of a node's resource that an actor requests. The resource only selects the node, and
# is not meant as a limit.
_RESOURCE_SHARE = 0.001
# Request some memory, because Ray ignores the strategy and picks a random node for an actor that
# requests no resources.
_SPREAD = {"scheduling_strategy": "SPREAD", "memory": 1 << 20}
_T = TypeVar("_T")
# Receives the names of the actors that are still awaited, after each poll.
Polled = Callable[[Collection[str]], None]
# An entry of `ray.nodes()`.
Node = dict[str, Any]


_IN_THIS_PROGRAM = Supervision()


class ServingDeployment:
    """The record and the gateway of the run that a supervisor serves; thread-safe.

    `unused` is described in `Gateway`.
    """

    def __init__(self, launcher: Launcher, unused: Callable[[], None] | None = None) -> None:
        self.launcher, self.place, self.record = launcher, launcher.place, launcher.record
        self._unused = unused
        self._gateway: Gateway | None = None
        self._writing, self._is_over = threading.RLock(), False

    def serve(self) -> None:
        self._gateway = open_gateway(self.place, self.record, self._unused)
        self.record = with_definitions(self.record, self.launcher.definitions)
        self.write(
            state="serving",
            processes=own_processes(),
            servers=server_pids(),
            gateway=self._gateway.address,
        )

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
            time.sleep(_POLL_S)

    def switch_to(self, launcher: Launcher) -> None:
        """Make a reload's run the current one, durably, and send the clients to its gateway."""
        new = launcher.record
        with self._writing:
            if self._is_over:
                raise unreachable_error("the deployment is stopping")
            gateway = open_gateway(self.place, new, self._unused)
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
            old, self._gateway = self._gateway, gateway
            self.launcher, self.record = launcher, new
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

    def _end_writes(self) -> None:
        with self._writing:
            self._is_over = True


class HostedDeployment(ServingDeployment):
    """The deployment that this process runs, on the Ray cluster to which it is connected."""

    def __init__(
        self, launcher: Launcher, lock: DirectoryLock, unused: Callable[[], None] | None
    ) -> None:
        super().__init__(launcher, unused)
        self._lock: DirectoryLock | None = lock

    def stop(self) -> None:
        """Stop the deployment. This method is idempotent."""
        if self._lock is None:
            return
        atexit.unregister(self.stop)
        lock, self._lock = self._lock, None
        try:
            with self._writing:
                self.write(state="stopping", gateway=None)
                self._end_writes()
            if self._gateway is not None:
                self._gateway.close()
            kill_run(self.record)
            leave()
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
    app = checked_app(app_path, settings)
    code = supervision.code
    warnings = [*prepare_place(place, app), *(code.warnings if code else [])]
    definitions = definitions_of(app, app_path, code.digest if code else "")
    check = partial(
        check_deploy, place, app_path, code, import_path(), progress, definitions=definitions
    )
    with contextlib.ExitStack() as undo:
        if lock is None:
            lock = place.lock()
            undo.callback(lock.release)
        place.acquire(supervision.must_stop)
        undo.callback(place.release)
        check()
        last = clean_up(place)
        manifest = place.create_stores(app.by_service, progress)
        refuse_connected_original(place, app)
        settings = settings or make_settings(**place.settings())
        record = new_record(place, manifest.log, app, app_path, settings, supervision=supervision)
        place.begin_run(record.run)
        place.write_record(record)
        is_retried = record.guardian and record.crash
        undo.callback(
            place.write_record,
            starting_again(record, record.crash) if is_retried else stopped(record),
        )
        progress("starting Ray" if address is None else f"joining Ray at {address}")
        head = _connect(place, record, app, address, progress, dashboard=dashboard)
        undo.callback(leave)
        launcher = Launcher(
            place, record := on_head(record, head, warnings), app, head, definitions
        )
        launcher.check_nodes(progress)
        place.write_record(record)
        _remove_last_run(last, check)
        undo.callback(kill_actors, record.namespace, actor_names(record))
        deployment = HostedDeployment(launcher, lock, supervision.unused)
        launcher.create_all(progress)
        launcher.await_serving(progress)
        deployment.serve()
        undo.pop_all()
    atexit.register(deployment.stop)
    return deployment


def _remove_last_run(last: DeploymentRecord | None, check: Callable[[], None]) -> None:
    if last is not None and not last.own_head:
        kill_run(last)
    if last is not None and last.address:
        # Check the code again, because the actors of a killed supervisor may have begun more
        # transactions since the first check.
        check()


def open_gateway(
    place: Place, record: DeploymentRecord, unused: Callable[[], None] | None = None
) -> Gateway:
    return Gateway(
        partial(RayTransport, record.namespace),
        partial(statuses_of, record),
        scrape_nodes,
        unused,
        for_any_host=place.is_shared and not record.own_head,
    )


def statuses_of(record: DeploymentRecord, timeout_s: float) -> list[dict[str, Any]]:
    names, handles = actor_names(record), {}
    for name in names:
        with contextlib.suppress(IndefiniteError):
            handles[name] = find_actor(record.namespace, name)
    found = dict(_ask(handles, timeout_s))
    return [found.get(name) or unreachable(name, "") for name in names]


def node_of(namespace: str, name: str) -> str:
    """Return the id of an actor's node; "" if the actor does not answer."""
    try:
        call = find_actor(namespace, name).__ray_call__
        asked = call.remote(lambda _: ray.get_runtime_context().get_node_id())
        return str(ray.get(asked, timeout=STATUS_S))
    except (IndefiniteError, RayError):
        return ""


def node_problems(
    data: str,
    app_path: str,
    nodes: list[Node],
    store_nodes: list[Node],
    timeout_s: float = START_S_MAX,
    **options: Any,
) -> dict[str, str]:
    check = partial(problem_of_this_node, data, app_path, [node["NodeID"] for node in store_nodes])
    return {
        node: f"cannot run raytx ({_last_line(answer)}): install the same version on every node"
        if isinstance(answer, RayError)
        else answer
        for node, answer in run_on_nodes(check, nodes, timeout_s, **options).items()
    }


def run_on_nodes(
    work: Callable[[], _T], nodes: list[Node], timeout_s: float, **options: Any
) -> dict[str, _T | RayError]:
    """Call a function on several nodes concurrently; return the results or errors by node id."""
    task = ray.remote(lambda: work())  # noqa: PLW0108 - Ray takes only plain functions
    asked = {
        node["NodeID"]: task.options(
            num_cpus=0,
            max_retries=0,
            scheduling_strategy=NodeAffinitySchedulingStrategy(node["NodeID"], soft=False),
            **options,
        ).remote()
        for node in nodes
    }
    end_s, found = time.monotonic() + stretched(timeout_s), dict[str, _T | RayError]()
    for node, answer in asked.items():
        try:
            found[node] = ray.get(answer, timeout=max(end_s - time.monotonic(), 0))
        except RayError as error:
            found[node] = error
    return found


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
    entries, preload = [*code_path(), *record.app_path], _modules(app, record.app)
    return open_head(
        place.token_path,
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


class Launcher:
    """Creates the actors of one run. They import from `code`, by default this process's copy."""

    def __init__(
        self,
        place: Place,
        record: DeploymentRecord,
        app: App,
        head: Head,
        definitions: Definitions,
        *,
        code: Sequence[str] | None = None,
    ) -> None:
        self.place, self.record, self._app, self.head = place, record, app, head
        self.definitions, self._code = definitions, code_path() if code is None else code
        self.settings = Settings.model_validate(record.all_settings)
        self._handles: dict[str, Any] = {}
        self._report_due_s = 0.0

    def check_nodes(self, progress: Callable[[str], None]) -> None:
        """Raise E_CONFIG or E_DATA_DIR if an actor could be placed on a node that cannot run it."""
        stores, shards = self.settings.store_resource, self.settings.shard_resource
        if self.head.own:
            return
        if not self.place.is_shared:
            if stores:
                hosts = [node["NodeManagerHostname"] for node in nodes_with(stores)]
                check_nodes(self.place.path, stores, hosts)
            return
        for name, resource in (("store_resource", stores), ("shard_resource", shards)):
            if not nodes_with(resource):
                raise config_error(
                    f"{name}: no node has the resource {resource!r}: add it to at least one node "
                    "(`ray start --resources`)"
                )
        nodes = nodes_with(stores, shards)
        progress(f"checking code and database on {len(nodes)} nodes")
        problems = node_problems(
            self.place.data, self.record.app, nodes, nodes_with(stores), **self._environment()
        )
        if text := describe_problems(problems):
            raise config_error(text)

    def create_all(self, progress: Callable[[str], None]) -> None:
        for name in actor_names(self.record):
            self.create(name)
        progress(f"starting {len(self._handles)} actors")

    def create_standbys(self) -> None:
        """Create the actors of a reload, which keeps the log."""
        for name in actor_names(self.record):
            if name != LOG_ACTOR:
                self.create(name)

    def wake_standbys(self) -> None:
        for handle in self._handles.values():
            handle.read_record.remote()

    def create(self, name: str, node: str = "") -> None:
        """Create an actor, preferably on the given node. Raises ValueError if the actor exists."""
        launches = launches_of(self.place, self.record, self._app)
        _, actor_class, spec = next(launch for launch in launches if launch.name == name)
        options: dict[str, Any] = {
            "name": name,
            "namespace": namespace_of(name, self.record.namespace),
            "lifetime": "detached",
            "max_restarts": -1,
            "max_task_retries": 0,
            "enable_task_events": False,
            "max_concurrency": _CONCURRENCY,
            **self._options(actor_class),
        }
        if node:
            options["scheduling_strategy"] = NodeAffinitySchedulingStrategy(node, soft=True)
        self._handles[name] = _remote_class(actor_class).options(**options).remote(spec)

    def await_serving(
        self, progress: Callable[[str], None], polled: Polled = lambda _: None
    ) -> None:
        """Wait for the created actors; raises E_CONFIG, E_STORE_REFUSED or E_UNREACHABLE."""
        self._await("serving", progress, polled)

    def await_standby(self, progress: Callable[[str], None], polled: Polled) -> None:
        """Like `await_serving`, but wait only until the actors have imported the app."""
        self._await("standby", progress, polled)

    def _await(self, state: str, progress: Callable[[str], None], polled: Polled) -> None:
        patience, waiting, answer = Patience(START_S_MAX), dict(self._handles), None
        with contextlib.ExitStack() as stack:
            while True:
                count = len(waiting)
                last = dict(self._ask_waiting(waiting, state, progress))
                polled(waiting.keys())
                if not waiting:
                    return
                if self._report_migrations(last, progress) or len(waiting) < count:
                    patience.renew()
                if patience.is_over():
                    slow = ", ".join(
                        f"{actor} ({_describe(last.get(actor, {}))})" for actor in waiting
                    )
                    raise unreachable_error(
                        f"these actors are not serving after {START_S_MAX:.0f} s: {slow}"
                        + (
                            keep_logs(self.head.temp_dir, self.place.path)
                            if self.head.temp_dir
                            else ""
                        )
                    )
                is_silent = any(n not in last or last[n]["state"] == "unreachable" for n in waiting)
                if answer is None and is_silent:
                    probe = ray.remote(ImportProbe).options(**self._options(Shard)).remote()
                    stack.callback(ray.kill, probe)
                    answer = probe.problem.remote(self.record.app)
                if answer is not None and (problem := _import_problem(answer)):
                    raise _fails_in_actor(problem)
                time.sleep(_POLL_S)

    def _report_migrations(
        self, statuses: Mapping[str, dict[str, Any]], progress: Callable[[str], None]
    ) -> bool:
        """Show the progress of state migrations, and return whether any is running."""
        lines = [
            f"{name} is {status['detail']}"
            for name, status in statuses.items()
            if status.get("is_migrating")
        ]
        if lines and time.monotonic() >= self._report_due_s:
            self._report_due_s = time.monotonic() + PROGRESS_S
            progress("; ".join(lines))
        return bool(lines)

    def _ask_waiting(
        self, waiting: dict[str, Any], state: str, progress: Callable[[str], None]
    ) -> Iterator[tuple[str, dict[str, Any]]]:
        """Yield the statuses of the actors that have not reached a state yet.

        The other actors are removed from `waiting`.
        """
        for name, status in _ask(waiting, stretched(STATUS_S)):
            if status["state"] == "refused":
                raise _refusal(name, status)
            if status["state"] == "failed":
                raise unreachable_error(f"{name} failed to start: {_describe(status)}")
            if status["state"] == state:
                del waiting[name]
                count = len(self._handles)
                rest = f"; waiting for {next(iter(waiting))}" if waiting else ""
                progress(f"{name} is serving ({count - len(waiting)} of {count}){rest}")
            else:
                yield name, status

    def _options(self, actor_class: type) -> dict[str, Any]:
        """Return the options that put an actor on a node with the configured resource.

        If no resource is configured, the placement depends on the database. With PostgreSQL, the
        actor may run on any node. With SQLite, it runs on this node.
        """
        options = {"num_cpus": 0, **self._environment()}
        if self.head.own:
            return options
        settings = self.settings
        resource = settings.shard_resource if actor_class is Shard else settings.store_resource
        if self.place.is_shared:
            options |= _SPREAD
        elif not resource:
            # Unlike the node id, this resource stays valid when the node's raylet is restarted.
            resource = f"node:{own_address()}"
        return options | ({"resources": {resource: _RESOURCE_SHARE}} if resource else {})

    def _environment(self) -> dict[str, Any]:
        """Return Ray's runtime environment.

        The environment contains no passwords, because all users of the Ray cluster can see it.
        """
        if (self.head.own or self.record.on_cluster) and not is_reload(self.record.run):
            return {}
        # Ray gives each environment its own workers, so none of them has imported older code.
        variables = {RUN: self.record.run}
        if self.record.on_cluster and self._code:
            # Put the folder first, because Ray may put the supervisor's own folder ahead of it.
            variables[CODE_PATH] = os.curdir
            return {"runtime_env": {"env_vars": variables, "working_dir": self._uploaded_code}}
        if not self.record.on_cluster:
            variables[CODE_PATH] = join_paths(self._code)
            if not self.head.own:
                entries = (
                    entry for entry in [*self._code, *import_path()] if os.pathsep not in entry
                )
                variables["PYTHONPATH"] = os.pathsep.join(entries)
        return {"runtime_env": {"env_vars": variables}}

    @cached_property
    def _uploaded_code(self) -> str:
        return upload_folder(self._code[0])


@cache
def _remote_class(actor_class: type) -> Any:
    """Wrap a class only once, because Ray disassembles and exports every new wrapper."""
    return ray.remote(actor_class)


def _refusal(name: str, status: dict[str, Any]) -> DefiniteError:
    found = status.get("refusal", {})
    is_app = found.get("field") == "app"
    return _fails_in_actor(found["message"]) if is_app else refusal_of(name, status)


def _import_problem(answer: Any) -> str:
    """Return the answer of an `ImportProbe`, or "" if it has not answered yet."""
    try:
        return str(ray.get(answer, timeout=0))
    except GetTimeoutError:
        return ""
    except RayError as error:
        return f"app: the process exits while importing the app: {_last_line(error)}"


def _fails_in_actor(message: str) -> DefiniteError:
    return config_error(
        f"{message}. This error occurs only in an actor. Every actor imports the app, and on a "
        "joined cluster the import runs outside the main thread. Move the failing code into a "
        "handler, and check the actors' environment"
    )


def _ask(handles: Mapping[str, Any], timeout_s: float) -> Iterator[tuple[str, dict[str, Any]]]:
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
            failed = {"state": "failed"} if error.actor_init_failed else {}
            yield name, unreachable(name, _last_line(error)) | failed
        except RayError as error:
            yield name, unreachable(name, first_line(error))


def _describe(status: dict[str, Any]) -> str:
    return str(status.get("detail") or status.get("state") or "no answer")


def _last_line(error: Exception) -> str:
    return str(error).strip().rpartition("\n")[2] or type(error).__name__


def nodes_with(*resources: str | None) -> list[Node]:
    """Return the live nodes that have any of these resources. An empty name matches all nodes."""
    return [
        node
        for node in ray.nodes()
        if node["Alive"]
        and any(not resource or resource in node["Resources"] for resource in resources)
    ]


def check_own_address(address: str) -> None:
    """Raise E_CONFIG if clients could not reach this supervisor at its node's address."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as trial:
            trial.bind((address, 0))
    except OSError as error:
        raise config_error(
            f"--address: Ray assigns this process to the node {address}, where it cannot listen "
            f"({error.strerror}): run raytx on a cluster node, in a container that cannot see the "
            "processes of other nodes"
        ) from None


def problem_of_this_node(data: str, app_path: str, store_nodes: list[str]) -> str:
    """Return the reason why an actor could not run on this node, or "" if it could.

    This function runs as a Ray task.

    The app is checked unless `app_path` is empty. The database is checked only if this node is one
    of the `store_nodes`.
    """
    try:
        app = load_app(app_path) if app_path else None
    except RaytxError as error:
        # The exception came from the app's own code.
        if error.__cause__ is not None:
            return (
                f"cannot import the app ({error.message}): install the app's packages on that "
                "node, and set the app's variables in the environment of `ray start`"
            )
        return (
            f"lacks the app's code ({error.message}): install the app on every node, or give "
            "--working-dir"
        )
    if ray.get_runtime_context().get_node_id() not in store_nodes:
        return ""
    try:
        place_at(data).exists()
    except RaytxError as error:
        return (
            f"cannot use the database ({error.message}): each node reads the password from "
            "RAYTX_DATA, PGPASSWORD, ~/.pgpass or a service file, in the environment of its own "
            "`ray start`"
        )
    try:
        for service in app.services if app else ():
            service.check_settings()
        for database in app.databases.values() if app else ():
            database.connection_options()
    except RaytxError as error:
        return f"lacks a setting in the environment of its `ray start` ({error.message})"
    return ""


def describe_problems(problems: Mapping[str, str]) -> str:
    """Describe each distinct problem once, with the nodes that have it.

    `problems` is keyed by node id.
    """
    addresses: dict[str, list[str]] = {}
    for node in ray.nodes():
        if problem := problems.get(node["NodeID"]):
            addresses.setdefault(problem, []).append(node["NodeManagerAddress"])
    return "; ".join(f"node {', '.join(sorted(some))} {text}" for text, some in addresses.items())


class ImportProbe:
    """An async actor that only imports the app, to find out why a start makes no progress.

    An actor that exits during the import cannot say why, and Ray restarts that actor forever.
    Counting restarts would not reveal the problem, because shards may also crash repeatedly at a
    start, until they quarantine a transaction.
    """

    async def problem(self, app_path: str) -> str:
        """Return why the import fails, naming the line in the app, or "" if the import succeeds."""
        try:
            load_app(app_path)
        except RaytxError as error:
            return error.message
        except BaseException as error:  # noqa: BLE001 - such as SystemExit, which would end the actor
            return f"app: {app_path!r} fails when it is imported: {describe_failure(error)}"
        return ""
