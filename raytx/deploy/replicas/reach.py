"""Finds out whether a standby reaches everything that it would need in order to serve.

A failure counts against a standby only if the active replica does not share it. An outage that both
see would otherwise halt every rollout, including the one that is meant to end the outage.
"""

# ruff: noqa: PLC0415 - the client for web services is an extra

from contextlib import closing
from typing import Any, Final, NamedTuple

import msgspec

from raytx.deploy.gateway_client import ask
from raytx.deploy.open_votes import live_reports
from raytx.deploy.own_databases import open_database
from raytx.orchestrator.application.app import App
from raytx.orchestrator.errors import RaytxError
from raytx.orchestrator.patience import stretched
from raytx.orchestrator.storage.place import DeploymentRecord
from raytx.orchestrator.storage.postgres.place import PostgresPlace
from raytx.orchestrator.storage.postgres.snapshot import login_problem
from raytx.orchestrator.storage.tables import StoreError
from raytx.orchestrator.telemetry.event_log import log_event

# Each look opens a connection to every database, and sends an empty envelope to every web service.
LOOK_EVERY_S, LOOK_AGAIN_S = 5.0, 1.0
# The gateway's method that calls `reaches_web_service` in the active replica.
REACHES: Final = "reaches"
# Long enough for the active replica's own attempt to time out.
_ANSWER_S_MAX: Final = 10.0
_NO_APP: Final = App([], [])


class _Unreached(NamedTuple):
    why: str
    is_database: bool


class Reach:
    """What one replica reaches. One thread calls `look`, and any thread may call `can_log_in`.

    Attributes:
        is_known: whether the services have been compared with the active replica's yet.
        missing: the services that the active replica reaches, but this one does not.
        login_problem: why the last new session with raytx's database failed, or "".
    """

    def __init__(self, place: PostgresPlace, app: App = _NO_APP) -> None:
        self._place, self._app = place, app
        self.is_known, self.missing = not app.databases, list[str]()
        self.login_problem = ""
        self._unreached: dict[str, _Unreached] = {}
        self._suspects: set[str] = set()

    @property
    def problem(self) -> str:
        """Say why the replica cannot serve. Anybody may read this, so it names no address."""
        if self.login_problem:
            return "it cannot log in to raytx's database"
        return f"it does not reach {', '.join(self.missing)}" if self.missing else ""

    @property
    def pause_s(self) -> float:
        """How long to wait before the next look."""
        return LOOK_AGAIN_S if self._unreached or not self.is_known else LOOK_EVERY_S

    def can_log_in(self) -> bool:
        """Open a new session, since the existing ones outlive a change of the password."""
        before, self.login_problem = self.login_problem, login_problem(self._place.url)
        if self.login_problem and not before:
            message = f"this replica cannot open a new session: {self.login_problem}"
            log_event("replica_unfit", level="ERROR", message=message)
        return not self.login_problem

    def look(self, active: DeploymentRecord | None) -> None:
        if not self.can_log_in():
            return
        before, self._unreached = self._unreached, self._try_services()
        for name in sorted(self._unreached.keys() - before.keys()):
            why = self._unreached[name].why
            log_event("unreached", level="WARNING", service=name, message=why)
        self._judge(self._reached_only_by(active))

    def _try_services(self) -> dict[str, _Unreached]:
        found = {}
        for name, service in self._app.databases.items():
            if why := _database_problem(self._place, service):
                found[name] = _Unreached(why, is_database=True)
            elif name in self._app.web_services and (why := _web_problem(service)):
                found[name] = _Unreached(why, is_database=False)
        return found

    def _reached_only_by(self, active: DeploymentRecord | None) -> set[str]:
        """If the active replica gives no answer, a standby stays as ready as it was."""
        if not self._unreached or active is None:
            return set()
        reports, found = live_reports(active), set()
        for name, (_, is_database) in self._unreached.items():
            if name not in active.services:
                continue
            if name not in reports:
                is_reached = name in self._suspects or not self.is_known
            else:
                is_reached = not reports[name]["problem"] and (is_database or _asks(active, name))
            if is_reached:
                found.add(name)
        return found

    def _judge(self, suspects: set[str]) -> None:
        """Count only what two looks have found, since replicas notice an outage at other times."""
        missing, self._suspects = sorted(suspects & self._suspects), suspects
        for name in set(missing) - set(self.missing):
            message = (
                "this replica is not ready, because the active replica has no such problem: "
                f"{self._unreached[name].why}"
            )
            log_event("replica_unfit", level="ERROR", service=name, message=message)
        self.missing = missing
        self.is_known |= bool(missing) or not suspects


def reaches_web_service(app: App, name: str) -> bool:
    """Answer a standby that does not reach a service's web app."""
    service = app.web_services.get(name)
    return service is not None and not _web_problem(service)


def _asks(active: DeploymentRecord, name: str) -> bool:
    """Whether the active replica reaches a web app. One of release 0.6.0 cannot say."""
    (answer,) = ask(active.gateway, [(REACHES, name.encode())], stretched(_ANSWER_S_MAX))
    return answer is None or bool(msgspec.msgpack.decode(answer))


def _database_problem(place: PostgresPlace, service: Any) -> str:
    try:
        # A new service has no store yet, and the active replica does not know it.
        if not place.has_service(service.name):
            return ""
        with closing(open_database(place, service)) as database:
            if database.has_lost():
                return f"{database.name} lacks commits of service {service.name!r}: check its URL"
    except (RaytxError, StoreError) as error:
        return str(getattr(error, "message", error))
    return ""


def _web_problem(service: Any) -> str:
    from raytx.actors.runtime.web_services.setup_check import reach_problem

    return reach_problem(service)
