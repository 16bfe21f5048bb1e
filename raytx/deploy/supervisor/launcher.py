"""Checks the nodes of a Ray cluster, creates actors on them, and asks how the actors are doing.

Only this file sets actor options.

The setting `store_resource` places every actor other than a shard, including a service's workers.
"""

from __future__ import annotations

import contextlib
import os
import socket
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import cache, cached_property, partial
from typing import Any

import msgspec
import ray
from ray.exceptions import GetTimeoutError, RayActorError, RayError
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from raytx.app_code.import_path import CODE_PATH, code_path, import_path, join_paths
from raytx.app_code.user_code import describe_failure
from raytx.application.app import App, load_app
from raytx.definitions.settings import Settings
from raytx.deploy.check.migration_check import PROGRESS_S
from raytx.deploy.launch import announce_conversion, launches_of, refusal_of
from raytx.deploy.processes.ray_head import Head, find_actor, first_line, own_address, upload_folder
from raytx.deploy.processes.ray_logs import keep_logs
from raytx.deploy.processes.worker_setup import RUN
from raytx.deploy.record import START_S_MAX, STATUS_S, actor_names, unreachable
from raytx.errors import DefiniteError, IndefiniteError, RaytxError, config_error, unreachable_error
from raytx.orchestrator.shard.actor import Shard
from raytx.patience import Patience, stretched
from raytx.rpc.ray_calls import namespace_of
from raytx.rpc.transport import LOG_ACTOR
from raytx.storage.engines import place_at
from raytx.storage.place import Definitions, DeploymentRecord, Place
from raytx.storage.sqlite.file_system import check_nodes
from raytx.wire.runs import is_reload, is_upgrade
from raytx.wire.statuses import ActorStatus, SentStatus, read_status, status_fields

# The interval between status calls to a starting actor. Polling is needed because Ray provides no
# event when the actor is ready.
_POLL_S = 0.05
# Calls to `exchange` block inside the actor, so it must allow many concurrent calls.
_CONCURRENCY = 10_000
# Calls in this group run in a thread of their own, even while the actor's event loop is busy.
_PULSE_GROUP = "pulse"
# The fraction of a node's resource that an actor requests. The resource only selects the node, and
# is not meant as a limit.
_RESOURCE_SHARE = 0.001
# Request some memory, because Ray ignores the strategy and picks a random node for an actor that
# requests no resources.
_SPREAD = {"scheduling_strategy": "SPREAD", "memory": 1 << 20}
# Receives the names of the actors that are still awaited, after each poll.
Polled = Callable[[Collection[str]], None]
# An entry of `ray.nodes()`.
Node = dict[str, Any]


def statuses_of(record: DeploymentRecord, timeout_s: float) -> list[SentStatus]:
    names = actor_names(record)
    handles = {}
    for name in names:
        with contextlib.suppress(IndefiniteError):
            handles[name] = find_actor(record.namespace, name)
    found = dict(_ask(handles, timeout_s))
    return [found.get(name) or unreachable(name, "") for name in names]


def ask_for_pulse(namespace: str, name: str) -> Any:
    """Return Ray's reference to the answer of `Actor.pulse`, or raise E_UNREACHABLE."""
    return find_actor(namespace, name).pulse.options(concurrency_group=_PULSE_GROUP).remote()


def node_of(namespace: str, name: str) -> str:
    """Return the id of an actor's node; "" if the actor does not answer."""
    try:
        call = find_actor(namespace, name).__ray_call__
        asked = call.remote(lambda _: ray.get_runtime_context().get_node_id())
        return str(ray.get(asked, timeout=STATUS_S))
    except IndefiniteError, RayError:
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


def run_on_nodes[T](
    work: Callable[[], T], nodes: list[Node], timeout_s: float, **options: Any
) -> dict[str, T | RayError]:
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
    end_s = time.monotonic() + stretched(timeout_s)
    found = dict[str, T | RayError]()
    for node, answer in asked.items():
        try:
            found[node] = ray.get(answer, timeout=max(end_s - time.monotonic(), 0))
        except RayError as error:
            found[node] = error
    return found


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
        self.place = place
        self.record = record
        self._app = app
        self.head = head
        self.definitions = definitions
        self._code = code_path() if code is None else code
        self.settings = Settings.model_validate(record.all_settings)
        self._handles: dict[str, Any] = {}
        self._report_due_s = 0.0

    def check_nodes(self, progress: Callable[[str], None]) -> None:
        """Raise E_CONFIG or E_DATA_DIR if an actor could be placed on a node that cannot run it."""
        stores = self.settings.store_resource
        shards = self.settings.shard_resource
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
        """Create the actors. In an upgrade, this waits and raises like `await_serving`."""
        names = actor_names(self.record)
        progress(f"starting {len(names)} actors")
        if is_upgrade(self.record.run):
            self._create_log_last(progress)
        else:
            for name in names:
                self.create(name)

    def create_standbys(self) -> None:
        """Create all actors but the log."""
        for name in actor_names(self.record):
            if name != LOG_ACTOR:
                self.create(name)

    def wake_standbys(self) -> None:
        for handle in list(self._handles.values()):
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

    def _create_log_last(self, progress: Callable[[str], None]) -> None:
        """Let the log convert the data only once every other actor has loaded the app."""
        self.create_standbys()
        self.await_standby(lambda _: None, lambda _: None)
        announce_conversion(self.place)
        progress("converting the data")
        self.create(LOG_ACTOR)

    def _await(self, state: str, progress: Callable[[str], None], polled: Polled) -> None:
        patience = Patience(START_S_MAX)
        waiting = list(self._handles)
        answer = None
        with contextlib.ExitStack() as stack:
            while True:
                count = len(waiting)
                last = dict(self._ask_waiting(waiting, state, progress))
                polled(waiting)
                if not waiting:
                    return
                if self._report_migrations(last, progress) or len(waiting) < count:
                    patience.renew()
                if patience.is_over():
                    slow = ", ".join(
                        f"{actor} ({_describe(last.get(actor, ActorStatus()))})"
                        for actor in waiting
                    )
                    raise unreachable_error(
                        f"these actors are not serving after {START_S_MAX:.0f} s: {slow}"
                        + (
                            keep_logs(self.head.temp_dir, self.place.path)
                            if self.head.temp_dir
                            else ""
                        )
                    )
                is_silent = any(n not in last or last[n].state == "unreachable" for n in waiting)
                if answer is None and is_silent:
                    probe = ray.remote(ImportProbe).options(**self._options(Shard)).remote()
                    stack.callback(ray.kill, probe)
                    answer = probe.problem.remote(self.record.app)
                if answer is not None and (problem := _import_problem(answer)):
                    raise _fails_in_actor(problem)
                time.sleep(_POLL_S)

    def _report_migrations(
        self, statuses: Mapping[str, ActorStatus], progress: Callable[[str], None]
    ) -> bool:
        """Show the progress of state migrations, and return whether any is running."""
        lines = [
            f"{name} is {status.detail}" for name, status in statuses.items() if status.is_migrating
        ]
        if lines and time.monotonic() >= self._report_due_s:
            self._report_due_s = time.monotonic() + PROGRESS_S
            progress("; ".join(lines))
        return bool(lines)

    def _ask_waiting(
        self, waiting: list[str], state: str, progress: Callable[[str], None]
    ) -> Iterator[tuple[str, ActorStatus]]:
        """Yield the statuses of the actors that have not reached a state yet.

        The other actors are removed from `waiting`.
        """
        # An actor may have been replaced since the last poll.
        handles = {name: self._handles[name] for name in waiting}
        for name, sent in _ask(handles, stretched(STATUS_S)):
            status = read_status(sent)
            if status.state == "refused":
                raise _refusal(name, status)
            if status.state == "failed":
                raise unreachable_error(f"{name} failed to start: {_describe(status)}")
            if status.state == state:
                waiting.remove(name)
                count = len(self._handles)
                rest = f"; waiting for {waiting[0]}" if waiting else ""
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
    return ray.remote(concurrency_groups={_PULSE_GROUP: 1})(actor_class)


def _refusal(name: str, status: ActorStatus) -> DefiniteError:
    is_app = status.refusal.field == "app"
    return _fails_in_actor(status.refusal.message) if is_app else refusal_of(name, status)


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


def _ask(handles: Mapping[str, Any], timeout_s: float) -> Iterator[tuple[str, SentStatus]]:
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
            failed = status_fields(state="failed") if error.actor_init_failed else {}
            yield name, unreachable(name, _last_line(error)) | failed
        except RayError as error:
            yield name, unreachable(name, first_line(error))


def _describe(status: ActorStatus) -> str:
    return str(status.detail or status.state or "no answer")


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
        if app:
            for service in app.services:
                service.check_settings()
            for database in app.databases.values():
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
