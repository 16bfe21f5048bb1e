"""Finds the mistakes in the set-up of a web service, by sending it an envelope without requests."""

from collections.abc import Iterator
from contextlib import closing, suppress
from typing import Any, Final
from urllib.parse import urlsplit

import psycopg
from msgspec.structs import replace
from psycopg.sql import Identifier

from raytx.actors.runtime.databases.postgres.requirements import may_use_receipts
from raytx.actors.runtime.databases.protocol.jobs import StepFailedError
from raytx.actors.runtime.databases.web.definition import base_url_of, signer_of
from raytx.actors.runtime.databases.web.envelope import (
    REDIRECTS,
    CannotConnectError,
    EndpointError,
    NoMiddlewareError,
    WebEnvelope,
    WebOutcome,
    WebReply,
    WrongSecretError,
)
from raytx.actors.runtime.databases.web.outcomes import Mistake
from raytx.actors.runtime.databases.web.probe import Probe
from raytx.actors.runtime.databases.web.session import NO_REDIRECTS, old_middleware
from raytx.errors import DefiniteError
from raytx.hazards.rules import (
    DEFAULT_RULES,
    ON_REQUEST,
    Hazard,
    HazardRules,
    hazard_in,
    is_refusal,
)
from raytx.storage.postgres.connection import describe

_NO_PRIVILEGE = "42501"
_NO_TABLE = "42P01"
# Since PostgreSQL 16, a member of a role may lack the right to assume it.
_HAS_SET_OPTION: Final = "SELECT current_setting('server_version_num')::int >= 160000"
_SEE_THE_GUIDE: Final = "see docs/how-to/web-services.md"
_REACH_MS_MAX: Final = 3_000
# The app is among these, because its middleware has just connected.
_OUTSIDERS: Final = """
SELECT DISTINCT usename FROM pg_stat_activity
WHERE datname = current_database() AND NOT pg_has_role(usesysid, current_user, '{}')"""

# A middleware that refuses a hazard does not say whether it uses raytx's database.
_ALLOWS_ALL: Final = HazardRules.of(list(Hazard))


def mistakes_of(service: Any, rules: HazardRules = DEFAULT_RULES) -> list[Mistake]:
    """Check raytx's login and one replica of the app. This leaves nothing behind."""
    if unusable := list(_of_settings(service)):
        return unusable
    prefix = f"RAYTX_{service.name.upper()}"
    try:
        with closing(Probe(service, rules)) as probe:
            found = [*_of_database(probe, service), *_of_middleware(probe, prefix)]
            probe.roll_back()
            return found or (_of_streams(probe) if service.stays_open else [])
    except DefiniteError as error:
        return [Mistake(error.message, _SEE_THE_GUIDE)]
    except psycopg.Error as error:
        remedy = (
            f"check {prefix}_URL; to create the login, run CREATE ROLE NAME LOGIN PASSWORD '...'"
        )
        return [Mistake(f"raytx cannot use the database: {describe(error)}", remedy)]


def warnings_of(service: Any, rules: HazardRules = DEFAULT_RULES) -> list[Mistake]:
    """Ask one replica what it has noticed about the app. `mistakes_of` reports any failure."""
    with (
        suppress(DefiniteError, psycopg.Error, EndpointError),
        closing(Probe(service, rules)) as probe,
    ):
        reply = probe.send(replace(probe.envelope([]), prepare=None))
        found = [
            Mistake.reported(text)
            for text in reply.warnings
            if hazard_in(text) not in rules.allowed
        ]
        if rules.refuses(Hazard.OLD_MIDDLEWARE) and not old_middleware(rules, reply):
            found += filter(None, [old_middleware(rules, reply, ON_REQUEST)])
        if service.stays_open:
            # One worker must remain for ordinary requests.
            count, problem = probe.occupy_workers(service.connections_max + 1)
            if problem:
                found.append(problem._replace(found=f"with {count} open flows, {problem.found}"))
        return found
    return []


def reach_problem(service: Any) -> str:
    """Return why an envelope would not reach the app and its database now, or ""."""
    try:
        with closing(Probe(service, _ALLOWS_ALL)) as probe:
            probe.hurry(_REACH_MS_MAX)
            reply = probe.send(replace(probe.envelope([]), prepare=None))
    except psycopg.Error as error:
        return f"raytx cannot use the database: {describe(error)}"
    except DefiniteError as error:
        return error.message
    except EndpointError as error:
        return str(error)
    if reply.outcome is WebOutcome.UNCLAIMED:
        return f"the app at {probe.endpoint.base_url} uses another database than raytx"
    return ""


def _of_streams(probe: Probe) -> list[Mistake]:
    try:
        _, problem = probe.occupy_workers(1)
    except StepFailedError as error:
        problem = Mistake(str(error))
    return [problem] if problem else []


def _of_settings(service: Any) -> Iterator[Mistake]:
    for read in (type(service).connection_options, base_url_of, signer_of):
        try:
            read(service)
        except DefiniteError as error:
            yield Mistake(error.message, _SEE_THE_GUIDE)


def _of_database(probe: Probe, service: Any) -> list[Mistake]:
    found = []
    connection = probe.connection
    if not connection.votes_max():
        setting = f"max_prepared_transactions = {service.connections_max}"
        remedy = f"run ALTER SYSTEM SET {setting}; and restart the standbys, then the primary"
        found.append(Mistake("the server allows no prepared transactions", remedy))
    if not may_use_receipts(connection):
        schema = _quoted(probe.schema)
        grant = (
            f"SELECT, INSERT, UPDATE, DELETE ON {schema}.raytx_receipts"
            if connection.has_table()
            else f"USAGE, CREATE ON SCHEMA {schema}"
        )
        remedy = f"run GRANT {grant} TO {_quoted(probe.role)};"
        found.append(Mistake("raytx's role lacks a grant for the table raytx_receipts", remedy))
    return found


def _of_middleware(probe: Probe, prefix: str) -> list[Mistake]:
    try:
        envelope = probe.envelope([])
        reply = probe.send(envelope)
    except CannotConnectError as error:
        return [Mistake(str(error), f"start the app, or correct `base_url` or {prefix}_BASE_URL")]
    except WrongSecretError:
        remedy = f"give Join the secret that is in {prefix}_SECRET"
        return [Mistake("the middleware has another secret than raytx", remedy)]
    except NoMiddlewareError as error:
        found = f"{probe.endpoint.base_url} has no middleware, and answers {error.status}"
        remedy = "wrap the app in raytx_web.Join, and serve the result"
        if path := urlsplit(probe.endpoint.base_url).path:
            remedy += f"; if the app's own routes begin with {path}, leave that out of `base_url`"
        return [Mistake(found, remedy)]
    except EndpointError as error:
        return [Mistake(str(error), "check the app's log, and any proxy in between")]
    return _of_features(probe.rules, envelope, reply) or _of_reply(probe, reply, prefix)


def _of_features(rules: HazardRules, envelope: WebEnvelope, reply: WebReply) -> list[Mistake]:
    """Find what the app's rules or the service's attributes would refuse in every request."""
    if rules.refuses(Hazard.OLD_MIDDLEWARE) and (problem := old_middleware(rules, reply)):
        return [problem._replace(remedy=rules.refusal(Hazard.OLD_MIDDLEWARE, problem.remedy))]
    if envelope.redirects_succeed and REDIRECTS not in reply.knows:
        return [NO_REDIRECTS]
    return [Mistake.reported(reply.message)] if is_refusal(reply.message) else []


def _of_reply(probe: Probe, reply: WebReply, prefix: str) -> list[Mistake]:
    if reply.outcome is WebOutcome.UNCLAIMED:
        remedy = f"point {prefix}_URL at the database of the engine or alias that Join has"
        return [Mistake("the app uses another database than raytx", remedy)]
    if reply.sqlstate == _NO_PRIVILEGE and (found := _of_membership(probe)):
        return found
    # The service creates its table at its first start, and `_of_database` has checked the rest.
    is_explained = reply.sqlstate in (_NO_PRIVILEGE, _NO_TABLE) or not probe.connection.votes_max()
    if reply.outcome is WebOutcome.PREPARED or is_explained:
        return []
    return [Mistake(f"the middleware cannot prepare: {reply.message}", "check the app's log")]


def _of_membership(probe: Probe) -> list[Mistake]:
    connection = probe.connection
    roles = strangers = connection.rows(_OUTSIDERS.format("MEMBER"))
    if connection.rows(_HAS_SET_OPTION) == [["t"]]:
        roles = connection.rows(_OUTSIDERS.format("SET"))
    if not (roles or (connection.has_table() and may_use_receipts(connection))):
        return []
    login = _quoted(roles[0][0]) if len(roles) == 1 else "APP_ROLE"
    grant = f"run GRANT {_quoted(probe.role)} TO {login}"
    if len(roles) > len(strangers):
        return [Mistake("the app's role may not assume raytx's role", f"{grant} WITH SET TRUE;")]
    return [Mistake("the app's role is not a member of raytx's role", f"{grant};")]


def _quoted(name: str) -> str:
    return Identifier(name).as_string()
