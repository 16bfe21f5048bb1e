"""Carries out a reload on Ray, in the order that `deploy.reloads.handover` prescribes."""

import traceback
import uuid
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial

import ray
from msgspec.structs import replace
from ray.exceptions import RayError

from raytx.app_code.import_path import leave_deleted_folder
from raytx.deploy.check.app_definitions import LEFT_OUT
from raytx.deploy.check.check_process import Checker, Outline, release_of
from raytx.deploy.check.release_check import DeployClock
from raytx.deploy.code_copy import DeployedCode, entries_of, fetch_code
from raytx.deploy.connection.app_outline import AppOutline
from raytx.deploy.databases.connection_need import FEW_CONNECTIONS
from raytx.deploy.databases.open_votes import await_callbacks
from raytx.deploy.launch import app_path_of
from raytx.deploy.processes.ray_head import find_actor, kill_actors, kill_other_runs
from raytx.deploy.record import actor_names, log_serving
from raytx.deploy.reloads.handover import SHARD_S_MAX, Handover, deploy_or_return
from raytx.deploy.supervisor.deployment import ServingDeployment
from raytx.deploy.supervisor.launcher import Launcher
from raytx.errors import IndefiniteError, RaytxError, config_error, unreachable_error
from raytx.rpc.transport import LOG_ACTOR, shard_actor
from raytx.storage.place import Definitions, DeploymentRecord
from raytx.telemetry.event_log import log_event
from raytx.version import VERSION
from raytx.wire.runs import of_reload


def reload_deployment(
    deployment: ServingDeployment, digest: str, is_cancelled: Callable[[], bool]
) -> None:
    """Deploy a copy of the code, and write the outcome to the record's `reload_error`."""
    before = deployment.record
    leave_deleted_folder()
    log_event("reloading", message=f"replacing the deployed code {before.code}")
    problem, has_returned = deploy_or_return(
        partial(_attempt, deployment, digest, is_cancelled),
        partial(_fall_back, deployment, before.code, is_cancelled),
        lambda: deployment.record.run,
    )
    if has_returned:
        deployment.write(previous_code=before.previous_code)
    if problem:
        log_event("reload_failed", level="WARNING", message=problem)
    deployment.note_reload(problem)


def _fall_back(deployment: ServingDeployment, digest: str, is_cancelled: Callable[[], bool]) -> str:
    code = fetch_code(deployment.place, digest)
    if code is None or not code.files:
        return "the old code is installed, and raytx has no copy of it"
    return _attempt(deployment, digest, is_cancelled)


def _attempt(deployment: ServingDeployment, digest: str, is_cancelled: Callable[[], bool]) -> str:
    """Hand a deployment over to a copy of the code; return what went wrong, or ""."""
    try:
        code = fetch_code(deployment.place, digest)
        if code is None:
            return "the copy of the code is missing: run `raytx reload` again"
        _HandoverOnRay(deployment, code, is_cancelled).run()
        log_serving(deployment.record)
    except RaytxError as error:
        return error.message
    except Exception as error:  # noqa: BLE001 - whatever Ray raises, the supervisor must go on
        traceback.print_exc()
        return f"{type(error).__name__}: {error}"
    return ""


class _HandoverOnRay(Handover[Checker]):
    _outline: Outline
    _launcher: Launcher

    def __init__(
        self, deployment: ServingDeployment, code: DeployedCode, is_cancelled: Callable[[], bool]
    ) -> None:
        super().__init__(deployment.place, DeployClock())
        self._deployment = deployment
        self._old = deployment.record
        self._code = code
        self._is_cancelled = is_cancelled

    def _go_on(self, _progress: str = "") -> None:
        if self._is_cancelled():
            raise unreachable_error("the deployment is stopping")

    def _await_callbacks(self, keep_frozen: Callable[[], None], /) -> None:
        await_callbacks(self._old, keep_frozen)

    def _open_check(self, progress: Callable[[str], None]) -> Checker:
        release = release_of(self._place.path, self._old.app, self._code)
        return Checker(self._place, release, app_path_of(self._code), progress)

    def _import_app(self, checker: Checker) -> Definitions:
        checker.start()
        self._outline = outline = checker.outline(checks_settings=True)
        if outline.raytx != VERSION:
            raise config_error(
                f"raytx {outline.raytx} is installed, but the deployment runs {VERSION}: use "
                "`raytx down` and `raytx up` to upgrade raytx"
            )
        return outline.definitions

    def _create_standbys(self) -> None:
        record = self._record_of(self._outline)
        self._launcher = launcher = Launcher(
            self._place,
            record,
            AppOutline(replace(record, definitions=self._outline.definitions)),
            self._deployment.launcher.head,
            self._outline.definitions,
            code=entries_of(self._place.path, self._code),
        )
        launcher.check_nodes(self._go_on)
        self._place.create_stores(record.services)
        launcher.create_standbys()
        self._deployment.repair.watch_standbys(launcher)

    def _record_of(self, outline: Outline) -> DeploymentRecord:
        old = self._old
        suffix = uuid.uuid4().hex[:8]
        before = fetch_code(self._place, old.code)
        others = [
            warning
            for warning in old.warnings
            if (before is None or warning not in before.warnings)
            and not warning.startswith((LEFT_OUT, FEW_CONNECTIONS))
        ]
        return replace(
            old,
            run=of_reload(old.run, suffix),
            namespace=of_reload(old.namespace, suffix),
            code=self._code.digest,
            app_path=app_path_of(self._code),
            services=outline.services,
            workers=outline.workers,
            input_shapes=outline.input_shapes,
            input_rules=outline.input_rules,
            warnings=[*others, *self._code.warnings],
        )

    def _await_standbys(self) -> None:
        self._launcher.await_standby(self._go_on, lambda _: self._go_on())

    def _freeze_old_shards(self, payload: bytes) -> None:
        _freeze_shards(self._old, payload)

    def _freeze_new_shards(self, payload: bytes) -> None:
        _freeze_shards(self._launcher.record, payload)

    def _try_freeze_log(self, lease_ms: int, timeout_s: float) -> bytes | None:
        with suppress(IndefiniteError, RayError):
            log = find_actor(self._old.namespace, LOG_ACTOR)
            return bytes(ray.get(log.freeze.remote(lease_ms), timeout=timeout_s))
        return None

    def _release_log(self) -> None:
        with suppress(IndefiniteError):
            find_actor(self._old.namespace, LOG_ACTOR).freeze.remote(0)

    def _announce_switch(self, *, is_switching: bool) -> None:
        self._deployment.announce_switch(is_switching=is_switching)

    def _switch(self) -> None:
        self._deployment.switch_to(self._launcher)

    def _has_switched(self) -> bool:
        return self._deployment.record.run != self._old.run

    def _kill_old_actors(self) -> None:
        names = [name for name in actor_names(self._old) if name != LOG_ACTOR]
        kill_actors(self._old.namespace, names)

    def _wake_standbys(self, polled: Callable[[Collection[str]], None]) -> None:
        self._launcher.wake_standbys()
        self._launcher.await_serving(self._go_on, polled)

    def _kill_other_runs(self) -> None:
        self._deployment.repair.watch_standbys(None)
        kill_other_runs(self._deployment.record.namespace)


def _freeze_shards(record: DeploymentRecord, payload: bytes) -> None:
    """Call the shards that exist now. Any of them may be replaced during the reload."""
    calls = []
    for index in range(record.shards):
        with suppress(IndefiniteError):
            calls.append(find_actor(record.namespace, shard_actor(index)).freeze.remote(payload))
    if calls:
        ray.wait(calls, num_returns=len(calls), timeout=SHARD_S_MAX)
