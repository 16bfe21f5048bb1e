"""Replaces a deployment's shards and services with those of new code, while Ray and the log run on.

1. The new actors import the app and stand by, and the new code is checked. The old ones serve.
2. The old shards delay new submits, and the log delays appends. The transactions that have begun or
   advanced since step 1 are checked, and new migrations are tried on what has changed or is held by
   flows. Submits and appends are held under leases, which end if the supervisor is killed.
3. One durable write of the record names the new run. Before it the old release runs, and after it
   the new one does, because the log and the new actors read the record by themselves.
4. The old actors are killed. The new ones take their partitions and stores under higher epochs.
"""

import time
import traceback
import uuid
from collections.abc import Callable, Collection, Iterable
from contextlib import ExitStack, closing, suppress
from typing import Any

import msgspec
import ray
from msgspec.structs import replace
from ray.exceptions import RayError

from raytx.orchestrator.app_code.import_path import leave_deleted_folder
from raytx.orchestrator.deploy.app_outline import AppOutline
from raytx.orchestrator.deploy.check.check_process import Checker, Outline, release_of
from raytx.orchestrator.deploy.check.migration_check import applied_migrations
from raytx.orchestrator.deploy.check.obstacles import WAIT_S_MAX, refuse
from raytx.orchestrator.deploy.code_copy import DeployedCode, entries_of, fetch_code
from raytx.orchestrator.deploy.launch import app_path_of
from raytx.orchestrator.deploy.record import POLL_S, actor_names, log_serving
from raytx.orchestrator.deploy.supervisor.deployment import Launcher, ServingDeployment
from raytx.orchestrator.deploy.supervisor.ray_head import find_actor, kill_other_runs
from raytx.orchestrator.errors import IndefiniteError, RaytxError, config_error, unreachable_error
from raytx.orchestrator.rpc.transport import LOG_ACTOR, service_actor, shard_actor
from raytx.orchestrator.shard.waiting_submits import Freeze
from raytx.orchestrator.storage.place import Definitions, DeploymentRecord
from raytx.orchestrator.telemetry.event_log import log_event
from raytx.orchestrator.version import VERSION
from raytx.orchestrator.wire.runs import of_reload

# How long old actors hold requests after the supervisor has last renewed the hold.
LEASE_MS = 10_000
RENEW_S = 1.0
# The handover does not wait longer for a shard, which the new code may be meant to repair.
SHARD_S_MAX = 1.0
LOG_S_MAX = 30.0


def reload_deployment(
    deployment: ServingDeployment, digest: str, is_cancelled: Callable[[], bool]
) -> None:
    """Deploy a copy of the code, and write the outcome to the record's `reload_error`."""
    before = deployment.record
    leave_deleted_folder()
    log_event("reloading", message=f"replacing the deployed code {before.code}")
    problem = why = _attempt(deployment, digest, is_cancelled)
    if why and deployment.record.run == before.run:
        problem = f"the old code keeps running: {why}"
    elif why:
        problem = _fall_back(deployment, before, why, is_cancelled)
    if problem:
        log_event("reload_failed", level="WARNING", message=problem)
    deployment.note_reload(problem)


def _fall_back(
    deployment: ServingDeployment,
    before: DeploymentRecord,
    why: str,
    is_cancelled: Callable[[], bool],
) -> str:
    """Return to the old code after a failure that followed the handover; describe the result."""
    failed = deployment.record
    code = fetch_code(deployment.place, before.code)
    obstacle = "the old code is installed, and raytx has no copy of it"
    if code is not None and code.files:
        obstacle = _attempt(deployment, before.code, is_cancelled)
    if deployment.record.run == failed.run:
        return (
            f"the new code is deployed, but not all of it is serving: {why}. Nothing is lost: fix "
            f"the new code, and run `raytx reload` again. The old code cannot return: {obstacle}"
        )
    deployment.write(previous_code=before.previous_code)
    return f"the new code failed to start, so the old code is running again: {why}"


def _attempt(deployment: ServingDeployment, digest: str, is_cancelled: Callable[[], bool]) -> str:
    """Hand a deployment over to a copy of the code; return what went wrong, or ""."""
    try:
        code = fetch_code(deployment.place, digest)
        if code is None:
            return "the copy of the code is missing: run `raytx reload` again"
        _Handover(deployment, code, is_cancelled).run()
    except RaytxError as error:
        return error.message
    except Exception as error:  # noqa: BLE001 - whatever Ray raises, the supervisor must go on
        traceback.print_exc()
        return f"{type(error).__name__}: {error}"
    return ""


class _Handover:
    def __init__(
        self, deployment: ServingDeployment, code: DeployedCode, is_cancelled: Callable[[], bool]
    ) -> None:
        self._deployment, self._place, self._old = deployment, deployment.place, deployment.record
        self._code, self._is_cancelled = code, is_cancelled
        self._log = find_actor(self._old.namespace, LOG_ACTOR)
        self._old_shards, self._is_frozen = _Shards(self._old), False

    def run(self) -> None:
        release = release_of(self._place.path, self._old.app, self._code)
        with ExitStack() as stack:
            checker = stack.enter_context(
                closing(Checker(self._place, release, app_path_of(self._code), self._checking))
            )
            stack.callback(self._clean_up)
            launcher = self._prepare(checker)
            pauses = _MigrationPauses(launcher, applied_migrations(self._place))
            old_actors = _find(self._old, (n for n in actor_names(self._old) if n != LOG_ACTOR))
            self._freeze(checker, pauses)
            self._deployment.switch_to(launcher)
            for actor in old_actors:
                ray.kill(actor, no_restart=True)
            launcher.wake_standbys()
            launcher.await_serving(self._go_on, lambda waiting: self._await(pauses, waiting))
            pauses.renew(())
        log_serving(self._deployment.record)

    def _prepare(self, checker: Checker) -> Launcher:
        """Start the new actors, and do every check that the old actors need not wait for."""
        checker.start()
        outline = checker.outline(checks_settings=True)
        if outline.raytx != VERSION:
            raise config_error(
                f"raytx {outline.raytx} is installed, but the deployment runs {VERSION}: use "
                "`raytx down` and `raytx up` to upgrade raytx"
            )
        refuse(checker.latest_migration_obstacles())
        record = self._record_of(outline)
        launcher = Launcher(
            self._place,
            record,
            AppOutline(record),
            self._deployment.launcher.head,
            outline.definitions,
            code=entries_of(self._place.path, self._code),
        )
        launcher.check_nodes(self._go_on)
        self._place.create_stores(record.services)
        launcher.create_standbys()
        checker.latest_obstacles()
        launcher.await_standby(self._go_on, lambda _: self._go_on())
        # Catch up with the transactions that began while the actors were starting.
        refuse(checker.latest_migration_obstacles())
        checker.latest_obstacles()
        return launcher

    def _record_of(self, outline: Outline) -> DeploymentRecord:
        old, suffix = self._old, uuid.uuid4().hex[:8]
        before = fetch_code(self._place, old.code)
        others = [one for one in old.warnings if before is None or one not in before.warnings]
        return replace(
            old,
            run=of_reload(old.run, suffix),
            namespace=of_reload(old.namespace, suffix),
            code=self._code.digest,
            app_path=app_path_of(self._code),
            services=outline.services,
            input_shapes=outline.input_shapes,
            warnings=[*others, *self._code.warnings],
        )

    def _freeze(self, checker: Checker, pauses: "_MigrationPauses") -> None:
        """Stop the old run at a moment when the new code fits all of its transactions."""
        until_s = time.monotonic() + WAIT_S_MAX
        while True:
            self._go_on()
            pauses.renew(None)
            self._old_shards.freeze(None)
            position = self._freeze_log(LEASE_MS)
            if not (found := checker.latest_obstacles()):
                self._is_frozen = True
                refuse(checker.latest_migration_obstacles())
                self._is_frozen = False
                pauses.renew(None)
            # The log has moved if its hold has expired, or if it has restarted.
            if not found and self._freeze_log(LEASE_MS) == position:
                return
            self._freeze_log(0)
            if time.monotonic() >= until_s:
                refuse(found)
                raise unreachable_error("the transaction log keeps restarting: try again")
            sagas = sorted({one.saga for one in found})
            held = None if "" in sagas else sagas
            self._old_shards.freeze(held)
            refuse(checker.wait_out(found, until_s, lambda: self._old_shards.renew(held)))  # noqa: B023 - called at once

    def _checking(self, _progress: str) -> None:
        """Keep the old run frozen through a check that takes longer than a lease."""
        self._go_on()
        if self._is_frozen:
            self._old_shards.renew(None)
            self._freeze_log(LEASE_MS)

    def _freeze_log(self, lease_ms: int) -> bytes:
        until_s = time.monotonic() + LOG_S_MAX
        while (left_s := until_s - time.monotonic()) > 0:
            # The call fails while the log is restarting.
            with suppress(RayError):
                return bytes(ray.get(self._log.freeze.remote(lease_ms), timeout=left_s))
            self._go_on()
            time.sleep(POLL_S)
        raise unreachable_error(
            "the transaction log does not answer: see `raytx status`, and try again"
        )

    def _await(self, pauses: "_MigrationPauses", waiting: Collection[str]) -> None:
        self._go_on()
        pauses.renew(waiting)

    def _clean_up(self) -> None:
        """Leave only the run that the record names."""
        current = self._deployment.record
        if current.run == self._old.run:
            self._log.freeze.remote(0)
            self._old_shards.freeze([])
        kill_other_runs(current.namespace)

    def _go_on(self, _progress: str = "") -> None:
        if self._is_cancelled():
            raise unreachable_error("the deployment is stopping")


class _Shards:
    """Makes the shards of one run hold submits."""

    def __init__(self, record: DeploymentRecord) -> None:
        self._actors = _find(record, map(shard_actor, range(record.shards)))
        self._sagas: list[str] | None = []
        self._renew_s = 0.0

    def freeze(self, sagas: list[str] | None) -> None:
        """Hold the submits of these sagas and no others; None stands for all sagas."""
        self._sagas, self._renew_s = sagas, time.monotonic() + RENEW_S
        payload = msgspec.msgpack.encode(Freeze(0 if sagas == [] else LEASE_MS, sagas))
        calls = [actor.freeze.remote(payload) for actor in self._actors]
        if calls:
            ray.wait(calls, num_returns=len(calls), timeout=SHARD_S_MAX)

    def renew(self, sagas: list[str] | None) -> None:
        if sagas != self._sagas or (sagas != [] and time.monotonic() >= self._renew_s):
            self.freeze(sagas)


class _MigrationPauses:
    """Has the new shards hold the sagas that need a service until it has migrated its state.

    The deadlines of those transactions would otherwise run out during a long migration.
    """

    def __init__(self, launcher: Launcher, applied: dict[str, list[str]]) -> None:
        self._shards, definitions = _Shards(launcher.record), launcher.definitions
        self._sagas = {
            service_actor(name): _sagas_using(definitions, name)
            for name, listed in definitions.state_migrations.items()
            if len(listed) > len(applied.get(name, ()))
        }

    def renew(self, waiting: Collection[str] | None) -> None:
        """Hold the sagas that need these actors; None stands for all actors."""
        needs = (sagas for name, sagas in self._sagas.items() if waiting is None or name in waiting)
        self._shards.renew(sorted(set[str]().union(*needs)))


def _sagas_using(definitions: Definitions, service: str) -> set[str]:
    return {
        key.rpartition(" ")[0]
        for key, saga in definitions.sagas.items()
        if any(step.service == service for step in saga.steps.values())
        or any(name.rpartition(".")[0] == service for name in saga.operations)
    }


def _find(record: DeploymentRecord, names: Iterable[str]) -> list[Any]:
    """Return the handles of those actors that exist."""
    found = []
    for name in names:
        with suppress(IndefiniteError):
            found.append(find_actor(record.namespace, name))
    return found
