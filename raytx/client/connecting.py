"""`connect`: finds the deployment on a data location, or starts one."""

import decimal
import logging
import os
import sys
import time
from pathlib import Path

from raytx.application.app import App, app_module_being_loaded, load_app
from raytx.client.client import Client
from raytx.client.green_threads import refuse_green_threads
from raytx.client.ignored_settings import check_joined
from raytx.client.locate import (
    app_in_process,
    in_process_by_default,
    is_ray_worker,
    named_app,
    named_directory,
)
from raytx.client.standby import Standby
from raytx.definitions.settings import Settings
from raytx.deploy.check.app_definitions import LEFT_OUT
from raytx.deploy.code_copy import DeployedCode, read_code
from raytx.deploy.connection.attachment import (
    END_S_MAX,
    Deployment,
    attach_or_start,
    join_running,
    out_of_reach,
)
from raytx.deploy.connection.awaited import AwaitedDeployment
from raytx.deploy.gateway_client import REJOIN_S
from raytx.deploy.in_process.hosts import is_hosted, share_or_start
from raytx.deploy.record import poll, still_starting
from raytx.deploy.reloads.reload import reload_code
from raytx.deploy.successor import COPIED
from raytx.errors import DefiniteError, ErrorCode, IndefiniteError, config_error
from raytx.lending.concurrency.forks import notice_fork
from raytx.patience import stretched
from raytx.storage.engines import place_at
from raytx.storage.owner_lock import is_in_development
from raytx.storage.place import Place
from raytx.storage.processes import ProcessId
from raytx.telemetry.event_log import tell_program
from raytx.values.shell_words import shell_word

# The app that this program last gave to each deployment that it has started on Ray, by supervisor.
_STARTED: dict[ProcessId, App] = {}
# The spec of each module that has run in this process, and the hash that its file had then.
# `importlib.reload` gives a module a new spec.
_IMPORTED: dict[Path, tuple[object, str]] = {}


def connect(
    data: str | Path = "raytx-data",
    *,
    app: str | App | None = None,
    settings: Settings | None = None,
    address: str | None = None,
    in_process: bool | None = None,
    start: bool = True,
    lazy: bool = False,
) -> Client:
    """Connect to the deployment on a data directory, or start one there if none is running.

    By default, a deployment that `connect` starts runs on Ray, in separate processes. All programs
    that connect share it, and it stops when the last of them closes its client. You need not call
    `ray.init()`.

    If you have edited the app's code since the deployment started, `connect` warns you, and says
    how to deploy the edit.

    Args:
        data: the data directory, or a PostgreSQL URL.
        app: the app's import path (`package.module:attribute`), or the `App` itself, which cannot
            start a deployment on Ray. It is required on the first start. If the data last ran from
            an `App`, it is also required for the next start. A client that joins needs no app.
        settings: the `Settings` to use if this call starts the deployment. The default is the
            settings of the last start. If a deployment is running with other settings, `connect`
            warns you, or raises E_CONFIG if that deployment lacks your `faults` or `rehearsal`.
        address: the Ray cluster on which to start the deployment; by default, a private local
            cluster. After `ray.init()`, "auto" is the cluster of this program.
        in_process: whether to run the deployment in this process, without Ray, until this process
            closes its last client. `RAYTX_IN_PROCESS=1` makes this the default, provided that no
            `address` is given and no deployment is running.
        start: whether to start the deployment if none is running. With False, the call only joins
            a deployment, and `settings`, `address` and `in_process` must be omitted.
        lazy: with `start=False`, whether to return a client even if the deployment or PostgreSQL is
            down. The client then connects in the background, and its requests wait.

    Raises:
        DefiniteError: E_DATA_DIR, E_DATA_DIR_IN_USE, E_CONFIG, E_STORE_REFUSED.
        IndefiniteError: E_UNREACHABLE if the deployment cannot be reached, or if none is running
            and `start` is False, unless `lazy` is True.

    Note:
        `connect` imports the app only if you pass `app`, or if it may have to run the deployment.
        The program need not run on a node of the Ray cluster.

        To deploy an edit from the program that started the deployment, reload the app's module with
        `importlib.reload`, and connect again. That program may have a Ray connection of its own.

        The settings `faults` and `rehearsal` of the last start are not carried over.
    """
    notice_fork()
    if module := app_module_being_loaded():
        raise config_error(
            f"{module} calls connect() when it is imported, but every process of the deployment "
            "imports that module to load the app: move the connect() call under "
            '`if __name__ == "__main__":`'
        )
    _check_data(data)
    _check_settings(settings)
    _check_start(start, settings=settings, address=address, in_process=in_process)
    _check_lazy(lazy, start=start)
    refuse_green_threads()
    # Connecting may import the app's module, whose decimal settings are not the program's.
    with decimal.localcontext():
        directory = named_directory(data)
        # Between two runs of its app, the directory still belongs to `raytx dev`.
        is_reserved = not in_process and is_in_development(directory)
        if start and not (is_reserved or _is_drivers_app(directory, app)):
            client = _connect(directory, app, settings, address, in_process=in_process)
        else:
            client = _join(directory, app, is_lazy=lazy)
    try:
        if not client.deployment.owned:
            check_joined(client.deployment, settings, address)
        _check_deployment(client.deployment, may_deploy=start and app is not None)
    except BaseException:
        client.close()
        raise
    return client


def _is_drivers_app(directory: Path, app: str | App | None) -> bool:
    """Whether a task has a copy of an app that runs inside a program, and has no import path."""
    if not isinstance(app, App) or not is_ray_worker():
        return False
    place = place_at(directory)
    if is_hosted(place):
        return False
    record = place.running()
    return record is not None and not record.app and app.saga_names == set(record.input_shapes)


def _check_deployment(deployment: Deployment, *, may_deploy: bool) -> None:
    # An in-process deployment logs its warnings in this program anyway.
    is_unheard = deployment.owned and not deployment.record.in_process
    if is_unheard:
        for warning in deployment.warnings:
            if warning.startswith((COPIED, LEFT_OUT)):
                tell_program(logging.WARNING, "%s: %s", deployment.place.data, warning)
    # Every task would repeat its driver's warning.
    if not is_ray_worker():
        follow_edits(deployment, may_deploy=may_deploy)


def _join(directory: Path, app: str | App | None, *, is_lazy: bool) -> Client:
    place = place_at(directory)
    if is_hosted(place):
        return connect_in_process(directory, None, None)
    path, found = app_in_process(app)
    given = _as_object(app)
    try:
        if is_lazy:
            _require_serving(place)
        deployment = join_running(place, path or None, given)
    except IndefiniteError:
        if not is_lazy:
            raise
        found = found or (load_app(path) if path else None)
        deployment = AwaitedDeployment(place, path or "", found, given or path)
    deployment.use_decimals()
    return Client(deployment, only_joins=True, hands_over=True, is_lazy=is_lazy)


def _as_object(app: str | App | None) -> App | None:
    return app if isinstance(app, App) else None


def _require_serving(place: Place) -> None:
    """Raise E_UNREACHABLE at once, where `join_running` would wait for a start."""
    if (record := place.running()) is not None and record.state != "serving":
        raise still_starting(place)


def _connect(
    directory: Path,
    app: str | App | None,
    settings: Settings | None,
    address: str | None,
    *,
    in_process: bool | None,
) -> Client:
    if not _runs_here(directory, address, in_process=in_process):
        return _connect_to_other_process(directory, app, settings, address)
    place = place_at(directory)
    # A start may need the app's name, which a client that only reads does not.
    joins_first = app is None and not in_process and not is_hosted(place) and place.running()
    if joins_first and (client := _join_as_standby(directory, app, settings)) is not None:
        return client
    until_s = time.monotonic() + stretched(END_S_MAX)
    while True:
        try:
            return connect_in_process(directory, app, settings)
        except DefiniteError as error:
            if error.code != ErrorCode.DATA_DIR_IN_USE or time.monotonic() > until_s:
                raise
            if in_process:
                raise _with_advice(error, directory) from None
            # Without an explicit choice, share the deployment that another program has started.
            # Try again if that program is just leaving.
            was_taken = place.is_taken()
            if _is_running(directory):
                if (client := _join_as_standby(directory, app, settings)) is not None:
                    return client
            elif not was_taken:
                return connect_in_process(directory, app, settings)


def _with_advice(in_use: DefiniteError, directory: Path) -> DefiniteError:
    place = place_at(directory)
    record = place.running()
    if record is None:
        return in_use
    advice = f"{in_use.message}. To use that deployment, connect without in_process=True"
    return DefiniteError(in_use.code, out_of_reach(place, record) or advice)


def _join_as_standby(
    directory: Path, app: str | App | None, settings: Settings | None
) -> Client | None:
    """Join another program's deployment; return None if it is an in-process one that has gone."""
    record = place_at(directory).running()
    if record is not None and not record.in_process:
        return _connect_to_other_process(directory, app, settings, address=None)
    try:
        deployment = join_running(place_at(directory), named_app(app)[0], _as_object(app))
        deployment.use_decimals()
        # An app without an import path exists only in the program that runs it.
        standby = Standby(deployment, settings) if deployment.app_path else None
        if standby is not None:
            standby.warn_if_unfit()
        return Client(deployment, standby=standby, hands_over=True)
    except IndefiniteError:
        time.sleep(REJOIN_S)
        return None


def connect_in_process(
    directory: Path, app: str | App | None, settings: Settings | None, *, copies_code: bool = True
) -> Client:
    _check_settings(settings)
    refuse_green_threads(needs_workers=True)
    place = place_at(directory)
    deployment = share_or_start(
        place,
        *app_in_process(app),
        settings,
        copies_code=copies_code,
        is_object=isinstance(app, App),
    )
    try:
        deployment.use_decimals()
        return Client(deployment, hands_over=True)
    except BaseException:
        deployment.detach()
        raise


def _check_data(data: object) -> None:
    if not isinstance(data, str | os.PathLike):
        advice = ". Pass the app as app=..." if isinstance(data, App) else ""
        raise config_error(
            f"data: must be a directory or a PostgreSQL URL; got {type(data).__name__}{advice}",
            "data",
        )


def _check_start(start: object, **arguments_of_start: object) -> None:
    if not isinstance(start, bool):
        raise config_error(f"start: must be True or False, got {start!r}", "start")
    for name, value in arguments_of_start.items():
        if value and not start:
            raise config_error(f"{name}: applies only to a start, so omit it or start=False", name)


def _check_lazy(lazy: object, *, start: bool) -> None:
    if not isinstance(lazy, bool):
        raise config_error(f"lazy: must be True or False, got {lazy!r}", "lazy")
    if lazy and start:
        raise config_error("lazy: only a client that joins can wait; also pass start=False", "lazy")


def _check_settings(settings: object) -> None:
    if not isinstance(settings, Settings | None):
        got = "the class" if settings is Settings else type(settings).__name__
        raise config_error(
            f"settings: must be a Settings object, such as Settings(shards=2); got {got}",
            "settings",
        )


def _runs_here(directory: Path, address: str | None, *, in_process: bool | None) -> bool:
    if in_process not in (None, True, False):
        raise config_error(f"in_process: must be True or False, got {in_process!r}", "in_process")
    if in_process and address:
        raise config_error(
            "address: an in-process deployment uses no Ray cluster: omit one of them", "address"
        )
    if in_process or is_hosted(place_at(directory)):
        return True
    return in_process is None and not address and in_process_by_default()


def _is_running(directory: Path) -> bool:
    """Wait until a lock's holder has published its deployment; return False if it never does."""
    place = place_at(directory)
    found = poll(place.running, lambda now: bool(now) or not place.is_taken(), END_S_MAX)
    return found is not None


def _connect_to_other_process(
    directory: Path, app: str | App | None, settings: Settings | None, address: str | None
) -> Client:
    app_path, found = named_app(app)
    until_s = time.monotonic() + stretched(END_S_MAX)
    while True:
        deployment = attach_or_start(
            directory, app_path, found, settings, address=address, is_object=isinstance(app, App)
        )
        deployment.use_decimals()
        try:
            return Client(deployment, hands_over=True)
        except IndefiniteError:
            # An embedded deployment stops when its last user leaves, but a standalone deployment
            # may restart.
            is_standalone = deployment.record.keeper
            # On a cluster another supervisor may be about to take over.
            is_final = is_standalone and not deployment.record.on_cluster and deployment.serves()
            if is_final or time.monotonic() > until_s:
                raise
        time.sleep(REJOIN_S)


def follow_edits(deployment: Deployment, *, may_deploy: bool) -> None:
    """Deploy an app that this program has started and since redefined, or warn of old code.

    Raises:
        DefiniteError: E_CONFIG if the deploy check refuses the new code.
    """
    record = deployment.record
    place = deployment.place
    if deployment.owned and not record.in_process:
        _STARTED[record.owner] = deployment.app
        return
    # A client's image may differ from that of the replicas, which no reload can change.
    if record.has_replicas:
        return
    code = read_code(place.path, record.code) if record.code else None
    if code is None:
        return
    edited = _not_reloaded(code) if deployment.owned else code.changed()
    if not edited:
        return
    is_redefined = may_deploy and _STARTED.get(record.owner, deployment.app) is not deployment.app
    if is_redefined and not record.is_without_ray:
        reload_code(place, warn=_warn)
        _STARTED[record.owner] = deployment.app
        return
    how = f"run `raytx reload --data {shell_word(place.data)}`"
    if record.in_one_process:
        how = "restart `raytx up --in-process`"
    elif record.in_process:
        how = (
            "restart the program that runs the deployment, or call importlib.reload there on each "
            "changed module and then on the app's module, and connect again"
        )
    _warn(
        f"the deployment on {place.data} runs older code than {', '.join(edited[:3])}. To run the "
        f"changed code, {how}"
    )


def _not_reloaded(code: DeployedCode) -> list[str]:
    """Return the files that have changed since an earlier deployment ran the very same modules."""
    hashes = {Path(file.source).resolve(): file.sha256 for file in code.files.values()}
    names = tuple({path.name for path in hashes})
    edited = []
    for module in list(sys.modules.values()):
        spec = getattr(module, "__dict__", {}).get("__spec__")
        origin = getattr(spec, "origin", None)
        if not isinstance(origin, str) or not origin.endswith(names):
            continue
        if (path := Path(origin).resolve()) not in hashes:
            continue
        if path not in _IMPORTED or _IMPORTED[path][0] is not spec:
            _IMPORTED[path] = spec, hashes[path]
        elif _IMPORTED[path][1] != hashes[path]:
            edited.append(origin)
    return edited


def _warn(text: str) -> None:
    tell_program(logging.WARNING, "%s", text)
