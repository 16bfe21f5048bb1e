"""The actors of a replica on a private Ray head, which start early and stand by."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

from msgspec.structs import replace

from raytx.definitions.settings import Settings
from raytx.deploy.launch import Opening
from raytx.deploy.processes.ray_head import abandon, scrape_nodes, server_pids, start_dashboard
from raytx.deploy.processes.ray_logs import keep_logs
from raytx.deploy.replicas.folder import ReplicaFolder
from raytx.deploy.supervisor.deployment import on_head, open_own_head
from raytx.deploy.supervisor.launcher import Launcher, statuses_of
from raytx.deploy.supervisor.repair import ActorRepair
from raytx.errors import RaytxError
from raytx.rpc.ray_calls import RelayTransport
from raytx.rpc.transport import MakePort
from raytx.storage.place import DeploymentRecord, Place
from raytx.telemetry.event_log import log_event
from raytx.wire.statuses import SentStatus


class RayActors:
    """Implements `ReplicaActors`. `await_crash` waits until the head of a record fails."""

    def __init__(
        self,
        place: Place,
        await_crash: Callable[[DeploymentRecord], str],
        record: DeploymentRecord,
        opening: Opening,
        *,
        dashboard: bool,
    ) -> None:
        self._place = place
        self._await_crash = await_crash
        self._record = record
        self._opening = opening
        self._has_dashboard = dashboard

    def ports(self) -> MakePort:
        settings = Settings.model_validate(self._record.all_settings)
        return RelayTransport(self._record.namespace, settings.transport)

    def statuses(self, timeout_s: float) -> list[SentStatus]:
        return statuses_of(self._record, timeout_s)

    def scrape(self, timeout_s: float) -> str:
        return scrape_nodes(timeout_s)

    def warm_up(self, folder: ReplicaFolder, progress: Callable[[str], None]) -> DeploymentRecord:
        app, definitions, warnings = self._opening
        progress("starting Ray")
        head = open_own_head(
            folder.token_path, self._record, app, progress, dashboard=self._has_dashboard
        )
        record = on_head(self._record, head, warnings)
        folder.note_head(Path(record.temp_dir))
        self._record = replace(record, servers=server_pids())
        self._launcher = Launcher(self._place, self._record, app, head, definitions)
        self._launcher.create_all(progress)
        self._launcher.await_standby(lambda _: None, lambda _: None)
        ActorRepair(self._launcher).start()
        try:
            if record.dashboard:
                start_dashboard()
        except RaytxError as error:
            self._record = replace(self._record, dashboard="")
            log_event("dashboard_failed", level="WARNING", code=error.code, message=error.message)
        return self._record

    def serve(self, progress: Callable[[str], None], polled: Callable[[], None]) -> None:
        self._launcher.wake_standbys()
        self._launcher.await_serving(progress, lambda _: polled())

    def await_crash(self) -> str:
        return self._await_crash(self._record)

    def halt(self) -> None:
        """Do nothing, since only the loss of the head is a crash here."""

    def keep_logs(self) -> str:
        return keep_logs(Path(self._record.temp_dir), self._place.path)

    def leave(self, code: int) -> NoReturn:
        try:
            # Ray would report the end of its servers as a crash.
            for output in (1, 2):
                os.dup2(os.open(os.devnull, os.O_WRONLY), output)
            abandon()
        finally:
            # Skip Ray's own shutdown, because it would wait for a GCS that may be lost.
            os._exit(code)
