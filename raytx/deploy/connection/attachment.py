"""A running deployment as its clients see it.

Clients do not use Ray. They find the deployment through the data directory, and send requests
through the deployment's gateway.
"""

from __future__ import annotations

import contextlib
import decimal
import hashlib
import importlib.util
import logging
import sys
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import msgspec

from raytx.app_code.user_code import use_decimal_context
from raytx.application.app import (
    App,
    app_of_script,
    decimals_of,
    imported_app,
    load_app,
    not_importable,
    rules_of,
)
from raytx.application.app_decimals import STANDARD, context_with
from raytx.application.input_shape import Shape
from raytx.definitions.settings import PROTOCOL_VERSION, Settings, make_settings
from raytx.deploy.code_copy import add_deployed_code, fetch_code, prefer_deployed_code
from raytx.deploy.connection.app_choice import (
    needs_named_app,
    object_on_ray_error,
    other_app,
    other_defaults,
    unnamed_app_error,
)
from raytx.deploy.connection.app_outline import AppOutline
from raytx.deploy.connection.ray_share import RayShare, cluster_of_program
from raytx.deploy.gateway_client import RECORD_S_MAX, WaitReason, ask, describe_silence
from raytx.deploy.input_rules import adopt_decimals, decimal_context_of
from raytx.deploy.record import (
    START_S_MAX,
    STATUS_S,
    STOP_S_MAX,
    RecordWatch,
    RunMode,
    actor_named,
    actor_names,
    describe_other_container,
    poll,
    unreachable,
    wait_for_deployment,
)
from raytx.deploy.start_stop import bring_up
from raytx.deploy.successor import check_successor
from raytx.errors import (
    DefiniteError,
    ErrorCode,
    IndefiniteError,
    RaytxError,
    config_error,
    unreachable_error,
)
from raytx.extras import beyond_slim
from raytx.hazards.rules import HazardRules
from raytx.patience import stretched
from raytx.rpc.framing import Payload, encode
from raytx.rpc.gateway import ForwardedCall
from raytx.runtime.own_deployment import is_actor_of
from raytx.storage.engines import place_at
from raytx.storage.migrations.formats import conversion_notice
from raytx.storage.place import DeploymentRecord, Place
from raytx.storage.processes import ask_to_end, is_local, wait_for_exit
from raytx.storage.system import require_ray_support
from raytx.telemetry.event_log import tell_program
from raytx.wire.statuses import SentStatus

# How long an embedded deployment may take to stop after its last user has left.
END_S_MAX = 40.0
# The maximum number of consecutive starts that may fail because another program has locked the
# directory.
ATTEMPTS_MAX = 5
# A start that takes longer than this shows its stages on a terminal.
QUIET_S = 8.0
# How long `Deployment.actor` waits for the replacement of an actor that was killed.
REPLACED_S_MAX = 15.0
# The extra time allowed for the gateway's answer, beyond the timeout for the slowest actor.
_ANSWER_S = 1.0

CANNOT_VALIDATE = (
    "nothing was submitted, because the deployment's version of raytx cannot validate inputs for "
    "a client without the app: pass app= to connect, or upgrade the deployment"
)


class Deployment:
    """A deployment that runs in a process of its own.

    A client needs no `app`. The deployment then validates its inputs.

    Attributes:
        app_path: the import path of `app`, which may differ from the record's.
        given: the app as the user has named it, if at all.
        owned: whether this program started the deployment. Only then does `stop` stop it.
        used: whether this program keeps an embedded deployment alive. This is false for programs
            that only inspect the deployment, and for the deployment's own actors.
        namespace: the Ray namespace of the actors. Like `run`, it changes at every start.
        address: the address of Ray's GCS.
        dashboard: the dashboard's URL, or "". The dashboard may start responding a few seconds
            after the deployment does.
        input_shapes: the fields of each flow's input. This is None while the client is
            disconnected, because the code may have been replaced in the meantime.
        wait_reason: why the client's requests cannot reach the deployment now.
    """

    def __init__(
        self,
        place: Place,
        record: DeploymentRecord,
        app: App | None,
        *,
        owned: bool = False,
        used: bool = False,
        app_path: str = "",
        given: str | App | None = None,
    ) -> None:
        self.data_dir = place.path
        self._app = app
        self.app_path = app_path or record.app
        self.given = given
        self.owned = owned
        self.place = place
        self.used = used or owned
        self.ray = RayShare()
        self.input_shapes: dict[str, Shape] | None = None
        self.wait_reason = WaitReason()
        if app is not None:
            adopt_decimals(record, app, self.app_path)
        self.update(record)

    def __repr__(self) -> str:
        data = self.place.data
        return f"Deployment(data={data!r}, namespace={self.namespace!r}, owned={self.owned})"

    @property
    def app(self) -> App:
        """The app, for tools that need its code. It is imported if this process lacks it."""
        return self._app or self._import_app()

    @app.setter
    def app(self, app: App) -> None:
        self._app = app

    def own_app(self) -> App | None:
        """Return the app if the program has named it, or has imported the deployed module."""
        if self._app is None and not needs_named_app(self.record):
            path = self.record.app
            if path and (imported_app(path) or app_of_script(path)):
                return self._import_app()
        return self._app

    def validates_inputs(self) -> bool:
        """Whether the shards validate inputs. A lazy client assumes so until it has connected."""
        rules = self.record.input_rules
        return not self.run or (rules is not None and rules.shards_validate)

    def app_for_inputs(self) -> App | None:
        """Return the app with which this program validates its inputs, if it has to do that."""
        app = self.own_app()
        is_importable = self.record.app and not needs_named_app(self.record)
        if app is not None or self.validates_inputs() or not is_importable:
            return app
        try:
            return self._import_app()
        except DefiniteError as error:
            raise unreachable_error(f"{CANNOT_VALIDATE} ({error.message})") from error

    def app_or_outline(self) -> App:
        """Return an app that has at least the names of the flows and services."""
        return self.own_app() or AppOutline(self.record)

    def decimals(self) -> decimal.Context:
        """Return the context in which this program runs the app's models."""
        if self._app is not None:
            decimals = decimals_of(self._app)
            return decimals.known or decimals.at_definition
        rules = self.record.input_rules
        return context_with(rules.decimals) if rules else STANDARD

    def use_decimals(self) -> None:
        """Run the app's models in this process with the deployment's decimal context."""
        if (app := self.own_app()) is not None:
            use_decimal_context(decimal_context_of(app, self.app_path))
        elif self.record.input_rules:
            use_decimal_context(self.decimals())

    def hazard_rules(self) -> HazardRules:
        if self._app is not None and not isinstance(self._app, AppOutline):
            return rules_of(self._app)
        rules = self.record.input_rules
        return HazardRules.of(rules.allowed_hazards if rules else ())

    def _import_app(self) -> App:
        path = self.app_path = self.record.app
        # The decimal settings of the app's module are not the program's.
        with decimal.localcontext():
            app = import_deployed(self.place, self.record, path)
            adopt_decimals(self.record, app, path)
            use_decimal_context(decimal_context_of(app, path))
        self._app = app
        return app

    def update(self, record: DeploymentRecord) -> None:
        self.record = record
        self.namespace = record.namespace
        self.address = record.address
        self.run = record.run
        self.warnings = record.warnings
        self.dashboard = record.dashboard
        self.settings = Settings.model_validate(record.all_settings)
        self._watch = RecordWatch(self.place, record, _ANSWER_S)

    def follow_run(self) -> None:
        """Learn the run that is serving now, which changes at every reload and restart.

        Waits for a start. Raises E_UNREACHABLE if no deployment runs.
        """
        self.update(wait_for_deployment(self.place))

    def connected(self, record: DeploymentRecord | None) -> None:
        """Record the run that the client is connected to. None means the connection is lost."""
        self.input_shapes = None if record is None else record.input_shapes

    def current_input_shapes(self) -> dict[str, Shape]:
        """Return `input_shapes`. While disconnected, return the shapes of the latest run."""
        if (shapes := self.input_shapes) is not None:
            return shapes
        record = None
        with contextlib.suppress(RaytxError):
            record = self._watch.running(RECORD_S_MAX)
        return (record or self.record).input_shapes

    def on_failure(self, listener: Callable[[str], None]) -> None:
        """Have a deployment in this process report why it cannot continue.

        Clients learn of the end of any other deployment through their connections.
        """

    def objection(self, record: DeploymentRecord) -> str:  # noqa: ARG002 - for a lazy client
        """Say why the client must not follow the deployment to a run, or return ""."""
        return ""

    def for_child_process(self) -> Deployment:
        return Deployment(
            self.place,
            self.record,
            self._app,
            used=self.used,
            app_path=self.app_path,
            given=self.given,
        )

    def check_may_submit(self) -> None:
        """Raise E_CONFIG if this program may fill in an input otherwise than the deployment."""
        record = self.record
        if self.given is None and needs_named_app(record):
            raise unnamed_app_error(record)
        if isinstance(self.given, App) and (why := other_defaults(record, self.given)):
            raise config_error(why, "app")

    @property
    def actor_names(self) -> list[str]:
        return actor_names(self.record)

    def actor(self, name: str) -> Any:
        """Return an actor's Ray handle; see `Client.actor`."""
        self.follow_run()
        record = self.record
        if record.is_without_ray:
            raise config_error(
                f"the deployment on {self.place.data} runs in one process, so it has no Ray "
                "actors: start it without in_process=True, --in-process or RAYTX_IN_PROCESS"
            )
        full_name = actor_named(record, name)
        if record.has_replicas and not is_local(record.owner):
            raise config_error(f"only programs on {record.host} can join that instance's Ray")
        with beyond_slim("an actor's handle"):
            from raytx.deploy.processes.ray_head import find_actor, has_actor  # noqa: PLC0415 - Ray takes a second to import

        def exists() -> bool:
            # Ask the record first, because calls to a cluster that has ended would block.
            self.follow_run()
            self.ray.join(self.record)
            return has_actor(self.namespace, full_name)

        poll(exists, bool, REPLACED_S_MAX)
        return find_actor(self.namespace, full_name)

    def ask(
        self, calls: Sequence[tuple[str, str, Payload]], timeout_s: float
    ) -> list[bytes | None]:
        """Make concurrent calls through the gateway. Each call is (actor, method, argument).

        The result is None for a call that was not answered in time. Such a call may still have run.
        """
        return self._ask([("call", encode(ForwardedCall(*call))) for call in calls], timeout_s)

    def statuses(self, timeout_s: float | None = None) -> list[SentStatus]:
        """Return {role, name, pid, node, epoch, state, restarts, detail} for each actor.

        An actor that does not answer in time has the state "unreachable". By default, the
        actors get 5 s, or longer on a busy machine.
        """
        timeout_s = stretched(STATUS_S) if timeout_s is None else timeout_s
        (answer,) = self._ask(
            [("statuses", int(timeout_s * 1000))], timeout_s + stretched(_ANSWER_S)
        )
        found: list[SentStatus] = [] if answer is None else msgspec.msgpack.decode(answer)
        return found or [
            unreachable(name, describe_silence(self.record, "the deployment"))
            for name in self.actor_names
        ]

    def scrape(self, timeout_s: float = STATUS_S) -> str:
        """Return all nodes' metrics in Prometheus's text format.

        A failure to read a node's metrics is reported as a comment in the text.
        """
        (answer,) = self._ask([("scrape", int(timeout_s * 1000))], timeout_s + stretched(_ANSWER_S))
        return "# no answer from the supervisor\n" if answer is None else answer.decode()

    def serves(self) -> bool:
        """Return whether the deployment is still serving and has not restarted."""
        record = self._watch.running()
        return record is not None and (record.state, record.run) == ("serving", self.run)

    def wait_for_end(self) -> None:
        wait_for_exit(self.record.owner, stretched(END_S_MAX))

    def server_pids(self) -> dict[str, int]:
        """Return the pids of a private head's GCS and raylet, or nothing on a joined cluster."""
        return dict(self.record.servers)

    def stop(self) -> None:
        """Stop the deployment if this program started it, otherwise detach. Idempotent.

        Accepted transactions are durable, and continue at the next start on the data directory.
        """
        if self.owned:
            self.owned = False
            ask_to_end(self.record.owner, STOP_S_MAX)
        self.detach()

    def detach(self) -> None:
        """Leave the Ray cluster, if this process joined it. The deployment keeps running."""
        self.ray.leave()

    def _ask(self, requests: Sequence[tuple[str, Payload]], timeout_s: float) -> list[bytes | None]:
        current = self._watch.running()
        if current is not None and current.gateway is not None and current != self.record:
            self.update(current)
        return ask(self.record.gateway, requests, timeout_s)


def attach(data_dir: Path | str, app_path: str | None = None) -> Deployment:
    """Find the deployment on a data directory. If it is still starting, wait for it.

    Attaching does not keep an embedded deployment alive. The app is imported when it is first used.
    It comes from the deployed copy, unless this process has already imported it, or `app_path`
    names another module.

    Raises:
        DefiniteError: E_DATA_DIR; E_CONFIG if another version of raytx, or another app, runs on
            the directory.
        IndefiniteError: E_UNREACHABLE if no deployment runs on the directory.
    """
    place = place_at(data_dir)
    wait_for_deployment(place)
    prefer_deployed_code(place, app_path or "")
    return _joined(place, _reachable(place), app_path, None, used=False)


def attach_or_start(
    data_dir: Path | str,
    app_path: str | None,
    app: App | None,
    settings: Settings | None = None,
    *,
    address: str | None = None,
    is_object: bool = False,
) -> Deployment:
    """Find the deployment on a data directory, or start an embedded one.

    If several processes try at once, one of them starts the deployment and the others attach to it.
    Without `app_path`, the app that runs or last ran on the directory is used. `settings` and
    `address` apply only if this call starts the deployment. `is_object` says that the user has
    passed `app` itself, which can only join.

    Raises:
        DefiniteError: E_DATA_DIR, E_DATA_DIR_IN_USE, E_CONFIG, E_STORE_REFUSED.
        IndefiniteError: E_UNREACHABLE.
    """
    place = place_at(data_dir)
    refused = 0
    while True:
        try:
            found = _find(place, app_path, app if is_object else None)
            return found or _start(place, app_path, app, settings, address, is_object=is_object)
        except DefiniteError as error:
            refused += 1
            if error.code != ErrorCode.DATA_DIR_IN_USE or refused == ATTEMPTS_MAX:
                raise
        poll(place.is_taken, lambda is_taken: not is_taken or bool(place.running()), START_S_MAX)


def join_running(place: Place, app_path: str | None, app: App | None = None) -> Deployment:
    """Find the deployment on a data location and keep it alive, but never start one.

    `app` is given if the user has passed the object instead of `app_path`.

    Raises:
        DefiniteError: E_DATA_DIR, also if the deployment has moved; E_CONFIG.
        IndefiniteError: E_UNREACHABLE if no deployment runs there.
    """
    while (found := _find(place, app_path, app)) is None:
        check_successor(place)
        wait_for_deployment(place)
    return found


def app_to_start(place: Place, app_path: str | None, app: App | None) -> tuple[str, App, str]:
    """Return the path and the app to start, and the copy of the code if the app comes from one.

    By default, the app that ran last is started again.
    """
    last = place.record()
    if app_path is None and last and needs_named_app(last):
        raise unnamed_app_error(last)
    app_path = app_path or (last.app if last else None)
    if app_path is None:
        raise config_error(
            f"app: no deployment has ever run on {place.data}: give the app as "
            "package.module:attribute"
        )
    if app is not None:
        return app_path, app, ""
    code = add_deployed_code(place, app_path)
    return app_path, load_app(app_path), code


def out_of_reach(place: Place, record: DeploymentRecord) -> str:
    """Say why only another machine can use a running deployment, or return ""."""
    is_private = record.in_process or (record.gateway and record.gateway.path)
    if not is_private or is_local(record.owner):
        return ""
    if not place.is_shared:
        return describe_other_container(place, record)
    how = "with a private Ray head"
    if record.is_without_ray:
        how = "inside a program" if record.in_process else "without --listen"
    option = "--in-process" if record.is_without_ray else "--foreground"
    stop = "run `raytx down`" if record.keeper else "stop the programs that use it"
    return (
        f"the deployment on {place.data} runs on {record.host} {how}, so only that machine or "
        f"container can reach it. To share it, {stop}, start it with `raytx up {option} "
        "--listen HOST:PORT`, and connect with start=False"
    )


def app_path_at(place: Place, chosen: str | None, default: str) -> str:
    """Return the import path of the chosen app, or else of the last deployed or default app."""
    record = None if chosen or not place.path.is_dir() else place.record()
    return chosen or (record.app if record else default)


def import_deployed(place: Place, record: DeploymentRecord, path: str) -> App:
    """Import a deployment's app, from this program's files or else from the deployed copy."""
    if not path:
        return AppOutline(record)
    _make_importable(place, record, path)
    try:
        return load_app(path)
    except DefiniteError as error:
        if clash := _name_clash(place, record):
            raise DefiniteError(
                error.code, f"{error.message}; {clash}", field=error.field
            ) from error.__cause__
        raise


def _make_importable(place: Place, record: DeploymentRecord, path: str) -> None:
    sys.path.extend(entry for entry in record.app_path if entry not in sys.path)
    add_deployed_code(place, path)


def _reachable(place: Place) -> DeploymentRecord:
    record = wait_for_deployment(place)
    if record.protocol != PROTOCOL_VERSION or record.gateway is None:
        raise config_error(
            f"another version of raytx runs on {place.data} (protocol {record.protocol}, this "
            f"program has {PROTOCOL_VERSION}): use that version, or restart the deployment with "
            f"this version (`raytx down`, `{RunMode.of(record).up}`)"
        )
    if why := out_of_reach(place, record):
        raise config_error(why)
    return record


def _name_clash(place: Place, record: DeploymentRecord) -> str:
    """Describe a module of this program that has the name of the app's, but other contents."""
    name = record.app.partition(":")[0].partition(".")[0]
    with contextlib.suppress(RaytxError, OSError, ImportError, ValueError):
        spec = importlib.util.find_spec(name)
        code = fetch_code(place, record.code)
        if not (spec and spec.origin and code and code.files):
            return ""
        digest = hashlib.sha256(Path(spec.origin).read_bytes()).hexdigest()
        if all(file.sha256 != digest for file in code.files.values()):
            return (
                f"this program's module {name!r} ({spec.origin}) is not the deployed module of the "
                "same name. If the two are unrelated, rename one"
            )
    return ""


def _find(place: Place, app_path: str | None, app: App | None) -> Deployment | None:
    if place.running() is None:
        return None
    try:
        record = _reachable(place)
        return _joined(place, record, app_path, app, used=not is_actor_of(record.namespace))
    except IndefiniteError:
        if place.running() is not None:
            raise
        # The deployment has just stopped.
        return None


def _joined(
    place: Place, record: DeploymentRecord, app_path: str | None, app: App | None, *, used: bool
) -> Deployment:
    """`app` is given if the user has passed the object. Its `app_path` may then be None."""
    if app_path and not record.app:
        raise not_importable()
    if why := other_app(place, record, app_path or "", app):
        raise config_error(why)
    if app is not None:
        return Deployment(place, record, app, used=used, app_path=app_path or "", given=app)
    if not app_path:
        return Deployment(place, record, None, used=used)
    path = app_path if record.app_is_object else record.app
    found = import_deployed(place, record, path)
    return Deployment(place, record, found, used=used, app_path=path, given=app_path)


def _start(
    place: Place,
    app_path: str | None,
    app: App | None,
    settings: Settings | None,
    address: str | None,
    *,
    is_object: bool,
) -> Deployment:
    app_path, app, code = app_to_start(place, app_path, app)
    require_ray_support()
    if is_object:
        raise object_on_ray_error(app)
    settings = settings or make_settings(**place.settings())
    if notice := conversion_notice(place):
        tell_program(logging.WARNING, "%s", notice)
    own_cluster = cluster_of_program()
    if address == "auto":
        # Ray would choose the machine's newest cluster, which may be another program's.
        address = own_cluster or address
    action = "starting Ray" if address is None else f"joining Ray at {address}"
    _announce(f"{action}, which takes a few seconds")
    quiet_until_s = time.monotonic() + QUIET_S

    def progress(text: str) -> None:
        if time.monotonic() > quiet_until_s:
            _announce(text)

    record, guardian = bring_up(
        place,
        app_path,
        settings,
        address=address,
        dashboard=False,
        embedded=True,
        code=code,
        progress=progress,
    )
    # Reap the guardian when it exits, so that it does not remain a zombie.
    threading.Thread(target=guardian.wait, name="raytx-supervisor", daemon=True).start()
    if own_cluster and address is None:
        tell_program(
            logging.WARNING,
            "raytx has started a private Ray cluster: to use this program's cluster instead, pass "
            'address="auto" to connect()',
        )
    return Deployment(place, record, app, owned=True, given=app_path)


def _announce(text: str) -> None:
    """Tell a person at a terminal why the program pauses. Logs and pipes get nothing."""
    # A program may have closed or replaced its stderr.
    with contextlib.suppress(AttributeError, OSError, ValueError):
        if sys.stderr.isatty():
            sys.stderr.write(f"raytx: {text}\n")
