"""Stands in for a deployment that `connect(..., lazy=True)` could not reach yet."""

from __future__ import annotations

from raytx.application.app import App
from raytx.definitions.settings import PROTOCOL_VERSION, Settings
from raytx.deploy.connection.app_choice import other_app, other_defaults
from raytx.deploy.connection.attachment import Deployment, out_of_reach
from raytx.deploy.input_rules import adopt_decimals
from raytx.errors import unreachable_error
from raytx.storage.place import DIRECTORY_SCHEMA, DeploymentRecord, Place
from raytx.storage.processes import this_process


class AwaitedDeployment(Deployment):
    """Has a record that names no run, so the client follows the first real one as a restart."""

    def __init__(
        self, place: Place, app_path: str, app: App | None, given: str | App | None
    ) -> None:
        super().__init__(place, _record_without_run(app_path), app, used=True, given=given)

    def _import_app(self) -> App:
        if not self.run:
            raise unreachable_error(f"the app is still unknown, because {self.wait_reason.text}")
        return super()._import_app()

    def objection(self, record: DeploymentRecord) -> str:
        """Make the checks that `connect` could not, before the first request is sent."""
        if self.run:
            return ""
        app = self.given if isinstance(self.given, App) else None
        if why := other_app(self.place, record, self.app_path, app):
            return why
        if self._app is not None:
            adopt_decimals(record, self._app, self.app_path)
        return out_of_reach(self.place, record) or (other_defaults(record, app) if app else "")

    def for_child_process(self) -> Deployment:
        child = AwaitedDeployment(self.place, self.app_path, self._app, self.given)
        child.update(self.record)
        return child


def _record_without_run(app_path: str) -> DeploymentRecord:
    settings = Settings()
    return DeploymentRecord(
        schema=DIRECTORY_SCHEMA,
        protocol=PROTOCOL_VERSION,
        state="starting",
        namespace="",
        run="",
        app=app_path,
        app_path=[],
        settings=settings.model_dump(mode="json"),
        owner=this_process(),
        keeper=True,
        services=[],
        shards=settings.shards,
    )
