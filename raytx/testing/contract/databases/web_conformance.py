"""Checks a web service's middleware against the protocol, with requests that the app accepts."""

import base64
import secrets
import time
from collections.abc import Callable, Container, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from typing import Final

from msgspec.structs import replace

from raytx.actors.runtime.databases.web.envelope import (
    EndpointError,
    Reference,
    WebEndpoint,
    WebEnvelope,
    WebOutcome,
    WebRequest,
    WrongSecretError,
)
from raytx.actors.runtime.databases.web.probe import Probe
from raytx.hazards.rules import Hazard
from raytx.rpc.http_connections import Signer

# How long a write may follow its request, and still be noticed.
ESCAPE_S_MAX = 1.0
TRIALS = 3
_POLL_S = 0.02
_NOWHERE: Final = WebRequest("POST", "/_raytx/nowhere")
_NEXT_ID: Final = "BEGIN; SELECT pg_current_xact_id()"


def protocol_checks(probe: Probe, requests: Sequence[WebRequest]) -> Iterator[tuple[str, str]]:
    """Yield each case with what was wrong, or with "". Every case is rolled back."""
    new = probe.envelope
    send = partial(_send_in_order, probe)
    lost = replace(_NOWHERE, references=[Reference(0, ("no such field",), segment=0)])
    # An app may redirect every unknown path to its login.
    failing = replace(new([*requests, _NOWHERE]), redirects_succeed=False)
    # These writes are discarded on purpose, so the middleware must not object.
    unprepared = replace(
        new(requests),
        prepare=None,
        refuses=[one for one in failing.refuses if one != Hazard.WRITE_IN_GET],
        allows=[*failing.allows, Hazard.WRITE_IN_GET],
    )
    cases: dict[str, tuple[Callable[[], str], str]] = {
        "a valid envelope": (lambda: send(new(requests)), "prepared"),
        "a wrong signature": (lambda: _wrongly_signed(probe, new(requests)), "401"),
        "a late copy": (lambda: _outcome(probe.endpoint, new(requests)), "unclaimed"),
        "two copies at once": (lambda: _twice(probe, new(requests)), "prepared"),
        "no prepare": (lambda: send(unprepared), "rolled_back"),
        "a failing request": (lambda: send(failing), "rolled_back"),
        "a reference to nothing": (lambda: send(new([*requests, lost])), "refused"),
        "a taken receipt": (lambda: send(new([]), new([], name="b")), "prepared conflict"),
        "a taken name": (lambda: send(new([]), new([], order="b")), "prepared conflict"),
    }
    if not requests:
        del cases["a reference to nothing"]
    for case, (act, outcomes) in cases.items():
        expected = (outcomes, outcomes.count("prepared"))
        found = (act(), probe.roll_back())
        problem = "expected {} with {} prepared under raytx's role, but got {} with {}"
        yield case, "" if found == expected else problem.format(*expected, *found)


def commits_outside(probe: Probe, requests: Sequence[WebRequest]) -> bool | None:
    """Whether these requests commit anything although they are rolled back.

    raytx's role cannot read the app's tables, but it can see which transactions have committed on
    the server. The result is None if other programs commit there all the time.
    """

    def send() -> None:
        probe.send(probe.envelope(requests))
        probe.roll_back()

    if not all(sees_commit(probe, send) for _ in range(TRIALS)):
        return False
    return None if is_server_busy(probe) else True


def is_server_busy(probe: Probe) -> bool:
    return all(sees_commit(probe, lambda: None) for _ in range(TRIALS))


def sees_commit(probe: Probe, act: Callable[[], None], own: Container[str] = ()) -> bool:
    """`own` has the short ids of the transactions that raytx or the middleware have committed."""
    first = _next_id(probe)
    act()
    until_s = time.monotonic() + ESCAPE_S_MAX
    while time.monotonic() < until_s:
        ids = f"generate_series({first:d}, {_next_id(probe):d}) id"
        committed = "pg_xact_status(id::text::xid8) = 'committed'"
        found = probe.connection.rows(f"SELECT id % 4294967296 FROM {ids} WHERE {committed}")  # noqa: S608 - only numbers
        if any(number not in own for (number,) in found):
            return True
        time.sleep(_POLL_S)
    return False


def _next_id(probe: Probe) -> int:
    ((number,),) = probe.connection.rows(_NEXT_ID)
    probe.connection.rows("ROLLBACK")
    return int(number)


def _send_in_order(probe: Probe, *envelopes: WebEnvelope) -> str:
    outcomes = []
    for envelope in envelopes:
        with probe.claiming(envelope):
            outcomes.append(_outcome(probe.endpoint, envelope))
    return " ".join(outcomes)


def _twice(probe: Probe, envelope: WebEnvelope) -> str:
    """Return only the copies that were prepared, because the other may fail in several ways."""
    send = partial(_signed_by, probe, probe.endpoint.signer)
    with probe.claiming(envelope), ThreadPoolExecutor(2) as pool:
        outcomes = list(pool.map(send, [envelope, envelope]))
    return " ".join([one for one in outcomes if one == WebOutcome.PREPARED] or outcomes)


def _wrongly_signed(probe: Probe, envelope: WebEnvelope) -> str:
    with probe.claiming(envelope):
        secret = base64.b64encode(secrets.token_bytes(32)).decode()
        return _signed_by(probe, Signer(secret), envelope)


def _signed_by(probe: Probe, signer: Signer, envelope: WebEnvelope) -> str:
    with closing(
        WebEndpoint(probe.endpoint.base_url, signer, probe.endpoint.timeout_ms, probe.endpoint.tls)
    ) as endpoint:
        return _outcome(endpoint, envelope)


def _outcome(endpoint: WebEndpoint, envelope: WebEnvelope) -> str:
    try:
        return endpoint.post(envelope).outcome.value
    except WrongSecretError:
        return "401"
    except EndpointError as error:
        return f"an error ({error})"
