"""Deploys new code to a running deployment, as `raytx reload` does.

This process copies and checks the code, and then asks the supervisor to hand the deployment over to
the copy; see `supervisor.handover`. From then on, the reload does not depend on this process.

Only one previous copy of the app is kept, so a second `--previous` undoes the first.
"""

import os
import tempfile
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from raytx.app_code.import_path import CODE_FOLDER
from raytx.application.app import not_importable
from raytx.deploy.check.app_definitions import is_unchanged
from raytx.deploy.check.check_process import Checker, release_of
from raytx.deploy.check.obstacles import WAIT_S_MAX, Obstacle, refuse
from raytx.deploy.code_copy import (
    CodeCopier,
    DeployedCode,
    fetch_code,
    remove_code,
    remove_other_code,
    using_code,
)
from raytx.deploy.connection.app_outline import AppOutline
from raytx.deploy.connection.attachment import Deployment
from raytx.deploy.launch import app_path_of
from raytx.deploy.record import POLL_S, RELOAD_S_MAX, still_reloading, wait_for_deployment
from raytx.deploy.reloads.app_folder import choose_folder, refuse_other_app
from raytx.deploy.reloads.reload_requests import reload_lock, request_here, wanted_code
from raytx.errors import DefiniteError, ErrorCode, config_error, unreachable_error
from raytx.patience import Patience
from raytx.storage.place import DeploymentRecord, Place
from raytx.storage.processes import is_alive, is_local
from raytx.wire.statuses import read_statuses

Report = Callable[[str], None]


class Reload(NamedTuple):
    """The code that a reload has read, and whether deploying it changes anything."""

    code: DeployedCode
    is_changed: bool


def reload_code(
    place: Place,
    progress: Report = lambda _: None,
    working_dir: str = "",
    *,
    previous: bool = False,
    warn: Report = lambda _: None,
) -> Reload:
    """Deploy the app's current code, or the `previous` code, after any reload that is in progress.

    `working_dir` is the folder with the code; see `app_folder` for the default. `warn` receives the
    risks of the deploy before it begins, and its fate if this call is interrupted.

    Raises:
        DefiniteError: E_CONFIG if the new code was refused or failed to start. The old code is
            running, unless the message says otherwise.
        IndefiniteError: E_UNREACHABLE if no deployment runs at the data location, or the deployment
            did not finish the reload.
    """
    command = _Command(place, progress, warn, working_dir, previous=previous)
    try:
        return command.deploy()
    except KeyboardInterrupt:
        warn(
            f"interrupted, but the deploy of release {command.requested} goes on: `raytx status` "
            "shows it, and `raytx reload --previous` takes it back once it is running"
            if command.requested
            else "interrupted: the reload is cancelled, and has deployed nothing"
        )
        raise


def check_reload(
    place: Place,
    progress: Report = lambda _: None,
    working_dir: str = "",
    *,
    previous: bool = False,
    warn: Report = lambda _: None,
) -> Reload:
    """Refuse the code, or warn about it, if `reload_code` would.

    Nothing is changed, and the deployment need not run, nor be on this machine.
    """
    record = place.record()
    if record is None:
        raise config_error(
            f"no deployment has ever run on {place.data}: check the location (--data)"
        )
    if not record.app:
        raise not_importable()
    place.prepare()
    command = _Command(place, progress, warn, working_dir, previous=previous)
    with tempfile.TemporaryDirectory(prefix="raytx-check-") as scratch:
        folder = place.path if previous else Path(scratch)
        wanted = command.read(record, folder)
        with command.checker(record, folder, wanted) as checker:
            _check(place, checker, warn)
            return Reload(wanted, _is_changed(record, wanted, checker))


class _Command:
    """One `raytx reload`. `requested` is the digest that the supervisor may have been asked for."""

    def __init__(
        self, place: Place, progress: Report, warn: Report, working_dir: str, *, previous: bool
    ) -> None:
        self._place = place
        self._progress = progress
        self._warn = warn
        self._working_dir = working_dir
        self._previous = previous
        self.requested = ""

    def deploy(self) -> Reload:
        place = self._place
        first = wait_for_deployment(self._place)
        _refuse_unless_reloadable(place, first)
        while True:
            with reload_lock(place, self._progress):
                record = wait_for_deployment(place)
                _refuse_unless_reloadable(place, record)
                # Two rollbacks at once must not undo each other.
                if self._previous and record.code == first.previous_code:
                    return Reload(_previous_code(place, first), is_changed=False)
                if (done := self._attempt(record)) is not None:
                    return done

    def read(self, record: DeploymentRecord, data_dir: Path) -> DeployedCode:
        """Return the code to deploy, after copying it into a directory if it is new."""
        if self._previous:
            return _previous_code(self._place, record)
        before = fetch_code(self._place, record.code)
        folder = choose_folder(record, before, self._working_dir)
        source = os.path.realpath(folder.path) if folder.path else "installed packages"
        self._progress(f"copying the app's code from {source}")
        if folder.passed_over:
            self._warn(
                f"the app is read from {source}, although {folder.passed_over} has another "
                "version: to deploy that one, name it with --working-dir"
            )
        is_shipped = (record.on_cluster and not record.has_replicas) or (
            before and before.working_dir
        )
        shipped = folder.path if is_shipped else None
        with closing(CodeCopier(data_dir, record.app, folder.entries, shipped)) as copying:
            wanted = copying.wait()
            refuse_other_app(folder, before, wanted)
        return wanted

    def checker(
        self, record: DeploymentRecord, data_dir: Path, wanted: DeployedCode
    ) -> closing[Checker]:
        release = release_of(data_dir, record.app, wanted)
        return closing(Checker(self._place, release, app_path_of(wanted), self._progress))

    def _attempt(self, record: DeploymentRecord) -> Reload | None:
        """Deploy the code; return None if a reload from another machine has come first."""
        path = self._place.path
        if not is_local(record.owner):
            # No supervisor on this machine has code other than the deployed releases.
            remove_other_code(path, record.code, record.previous_code)
        copies = {copy.name for copy in (path / CODE_FOLDER).iterdir()}
        wanted = self.read(record, path)
        try:
            with using_code(path, wanted.digest):
                return self._deploy_copy(record, wanted)
        except DefiniteError:
            if not self.requested and wanted.digest not in copies:
                remove_code(path, wanted.digest)
            raise

    def _deploy_copy(self, record: DeploymentRecord, wanted: DeployedCode) -> Reload | None:
        place = self._place
        # Code that is installed on a cluster's nodes cannot be compared from here.
        is_unknown = record.on_cluster and not wanted.files
        with self.checker(record, place.path, wanted) as checker:
            if not (
                is_unknown or _is_changed(record, wanted, checker) or _has_refused(place, record)
            ):
                return Reload(wanted, is_changed=False)
            _check(place, checker, self._warn)
        self._progress("starting the new code beside the old")
        if (found := self._hand_over(record, wanted)) is None:
            return None
        if found.reload_error:
            raise config_error(found.reload_error)
        if found.code != wanted.digest:
            raise config_error(
                "a restart or another reload has interrupted this one, and other code is running: "
                "run `raytx reload` again"
            )
        return Reload(wanted, is_changed=True)

    def _hand_over(self, record: DeploymentRecord, wanted: DeployedCode) -> DeploymentRecord | None:
        self.requested = wanted.digest
        if not record.on_cluster:
            request_here(self._place.path, record, wanted.digest)
            return _await_here(self._place, record)
        from raytx.deploy import remote_control  # noqa: PLC0415 - psycopg is an extra

        if remote_control.request_on_cluster(self._place, wanted):
            return remote_control.await_cluster(self._place, wanted.digest)
        self.requested = ""
        return None


def _refuse_unless_reloadable(place: Place, record: DeploymentRecord) -> None:
    if record.has_replicas:
        raise config_error(
            f"each instance on {place.data} runs its own code: replace the instances, by starting "
            "new ones and then stopping the old ones"
        )
    if record.in_one_process:
        raise config_error(
            f"the deployment on {place.data} runs in one process, which cannot load new code: "
            "restart `raytx up --in-process`. To deploy without a stop, run instances with "
            "--listen, and replace them in a rollout"
        )
    if record.in_process:
        raise config_error(
            f"the deployment on {place.data} runs inside process {record.owner.pid}: restart that "
            "program to run new code"
        )
    if not (record.on_cluster or is_local(record.owner)):
        raise config_error(
            f"the deployment on {place.data} runs on {record.host}: run the reload on that host"
        )
    if fetch_code(place, record.code) is None:
        raise config_error(
            f"the deployment on {place.data} has no copy of its code: use `raytx down` and "
            "`raytx up` instead"
        )


def _previous_code(place: Place, record: DeploymentRecord) -> DeployedCode:
    code = fetch_code(place, record.previous_code)
    if code is None or not code.files:
        raise config_error(
            f"--previous: the deployment on {place.data} has no copy of an earlier deploy: check "
            "out or install that code, and deploy it as usual"
        )
    return code


def _is_changed(record: DeploymentRecord, wanted: DeployedCode, checker: Checker) -> bool:
    if wanted.digest != record.code:
        return True
    if record.definitions is None or record.in_process:
        return False
    # The copy omits installed packages, which may define the app or its services.
    return not is_unchanged(record.definitions, checker.outline(checks_settings=False).definitions)


def _has_refused(place: Place, record: DeploymentRecord) -> bool:
    """Whether an actor has refused to start. The same code may start now that the cause is gone."""
    statuses = Deployment(place, record, AppOutline(record)).statuses()
    return any(status.state == "refused" for status in read_statuses(statuses))


def _check(place: Place, checker: Checker, warn: Report) -> None:
    """Raise E_CONFIG with all obstacles, after waiting for those that pass within seconds."""
    checker.start()
    found = checker.obstacles()
    if place.running() is not None:
        found = checker.wait_out(found, time.monotonic() + WAIT_S_MAX)
    found += checker.migration_obstacles()
    try:
        checker.outline(checks_settings=False)
    except DefiniteError as error:
        if error.code != ErrorCode.CONFIG:
            raise
        found.append(Obstacle(error.message))
    refuse(found)
    for text in checker.warnings():
        warn(text)


def _await_here(place: Place, before: DeploymentRecord) -> DeploymentRecord:
    patience = Patience(RELOAD_S_MAX)
    while not patience.is_over() and is_alive(before.owner):
        is_answered = not wanted_code(place.path)
        record = place.running()
        if is_answered and record is not None and record.state == "serving":
            return record
        time.sleep(POLL_S)
    if is_alive(before.owner):
        raise still_reloading(place)
    raise unreachable_error(
        f"the deployment on {place.data} stopped during the reload: see {place.path}/logs, and run "
        "`raytx up` unless `raytx status` shows that it has come back"
    )
