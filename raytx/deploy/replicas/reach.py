"""Finds out whether a standby reaches everything that it would need in order to serve.

A failure counts against a standby only if the active replica does not share it. An outage that both
see would otherwise halt every rollout, including the one that is meant to end the outage.
"""

# ruff: noqa: PLC0415 - the client for web services is an extra

from collections.abc import Callable
from contextlib import closing
from typing import Any, Final, NamedTuple

import msgspec

from raytx.application.app import App
from raytx.deploy.databases.open_votes import live_reports
from raytx.deploy.databases.own_databases import open_database
from raytx.deploy.gateway_client import ask
from raytx.errors import RaytxError
from raytx.patience import stretched
from raytx.storage.place import DeploymentRecord
from raytx.storage.postgres.connection import NO_ROOM
from raytx.storage.postgres.place import PostgresPlace
from raytx.storage.postgres.reader_pool import login_problem
from raytx.storage.tables import StoreError
from raytx.telemetry.event_log import log_event
from raytx.wire.statuses import DatabaseReport

# Each look opens a connection to every database, and sends an empty envelope to every web service.
LOOK_EVERY_S = 5.0
LOOK_AGAIN_S = 1.0
# The gateway's method that calls `Reach.expects` in the active replica.
EXPECTS: Final = "expects"
# Long enough for the active replica's own attempt to time out.
_ANSWER_S_MAX: Final = 10.0
_NO_APP: Final = App([], [])


class _Unreached(NamedTuple):
    why: str
    is_database: bool


class Reach:
    """What one replica reaches. A single thread calls `look`, and later `look_again`.

    `has_session` says whether an older session with raytx's database is still answering.

    Attributes:
        is_known: whether the services have been compared with the active replica's yet.
        missing: the services that the active replica has reached, but this one does not.
        login_problem: why the server has refused the last new session, or "".
    """

    def __init__(
        self,
        place: PostgresPlace,
        app: App = _NO_APP,
        has_session: Callable[[], bool] = lambda: True,
    ) -> None:
        self._place = place
        self._app = app
        self._has_session = has_session
        self.is_known = not app.databases
        self.missing = list[str]()
        self.login_problem = ""
        self._unreached: dict[str, _Unreached] = {}
        self._suspects: set[str] = set()

    @property
    def problem(self) -> str:
        """Say why the replica cannot serve. Anybody may read this, so it names no address."""
        if self.login_problem:
            return "it cannot log in to raytx's database"
        return f"it cannot use {', '.join(self.missing)}" if self.missing else ""

    @property
    def is_server_full(self) -> bool:
        """Whether the last new session was refused only for lack of connections."""
        return bool(NO_ROOM.search(self.login_problem))

    @property
    def pause_s(self) -> float:
        """How long to wait before the next look."""
        is_well = self.is_known and not (self._unreached or self.login_problem)
        return LOOK_EVERY_S if is_well else LOOK_AGAIN_S

    def look(self, active: DeploymentRecord | None) -> None:
        """Try a new session too, since the existing ones outlive a change of the password."""
        had_session = self._has_session()
        refusal = login_problem(self._place.url)
        is_refused = bool(refusal) and had_session and self._has_session()
        if is_refused and not self.login_problem:
            message = f"this instance cannot open a new session: {refusal}"
            log_event("replica_unfit", level="ERROR", message=message)
        self.login_problem = refusal if is_refused else ""
        if refusal:
            return
        before = self._unreached
        self._unreached = self._try_services()
        for name in sorted(self._unreached.keys() - before.keys()):
            why = self._unreached[name].why
            log_event("unreached", level="WARNING", service=name, message=why)
        self._judge(self._compare(active))

    def look_again(self) -> None:
        """After a takeover, forget the missing services that this replica reaches by now."""
        self._unreached = self._try_services()
        self.login_problem = ""
        self.missing = [name for name in self.missing if name in self._unreached]

    def expects(self, name: str) -> bool:
        """Tell a standby whether it must reach a service that it does not.

        A service that this replica has missed since it stood by is not down, so it counts too.
        """
        service = self._app.web_services.get(name)
        return name in self.missing or (service is not None and not _web_problem(service))

    def _try_services(self) -> dict[str, _Unreached]:
        found = {}
        for name, service in self._app.databases.items():
            if why := _database_problem(self._place, service):
                found[name] = _Unreached(why, is_database=True)
            elif name in self._app.web_services and (why := _web_problem(service)):
                found[name] = _Unreached(why, is_database=False)
        return found

    def _compare(self, active: DeploymentRecord | None) -> dict[str, str]:
        """Return the unreached services that count against this replica, each with the reason."""
        if not self._unreached or active is None:
            return {}
        reports = live_reports(active)
        found = {}
        for name in self._unreached.keys() & active.services:
            is_expected = _is_expected(active, reports.get(name), name, self._unreached[name])
            if is_expected:
                found[name] = "has no such problem"
            # Without an answer, a standby stays as ready as it was.
            elif is_expected is None and (name in self._suspects or not self.is_known):
                found[name] = "cannot say whether it has this problem too"
        return found

    def _judge(self, suspects: dict[str, str]) -> None:
        """Count only what two looks have found, since replicas notice an outage at other times."""
        missing = sorted(suspects.keys() & self._suspects)
        self._suspects = set(suspects)
        for name in set(missing) - set(self.missing):
            message = (
                f"this instance is not ready, because the active instance {suspects[name]}: "
                f"{self._unreached[name].why}"
            )
            log_event("replica_unfit", level="ERROR", service=name, message=message)
        self.missing = missing
        self.is_known |= bool(missing) or not suspects


def _is_expected(
    active: DeploymentRecord, report: DatabaseReport | None, name: str, own: _Unreached
) -> bool | None:
    """Return None if the active replica cannot say."""
    if report is None:
        return None
    if own.is_database and not report.problem:
        return True
    (answer,) = ask(active.gateway, [(EXPECTS, name.encode())], stretched(_ANSWER_S_MAX))
    return None if answer is None else bool(msgspec.msgpack.decode(answer))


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
    from raytx.actors.runtime.databases.web.setup_check import reach_problem

    return reach_problem(service)
