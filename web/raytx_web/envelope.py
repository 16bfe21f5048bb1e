"""The messages of the wire protocol: a signed envelope of requests, and the answer to it."""

import base64
import binascii
import enum
import hashlib
import hmac
import json
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from .hazards.rules import DEFAULT_RULES, OF_MIDDLEWARE, ON_REQUEST, HazardRules

# Requests travel in envelopes to this path, so a replica that lacks the middleware answers 404 and
# runs nothing.
PATH: Final = "/_raytx/v1"
BYTES_MAX: Final = 4 << 20
DURATION_MS_MAX: Final = 60_000
# Each request keeps a savepoint, which takes an entry in the server's shared table of locks.
REQUESTS_MAX: Final = 1_000
SECRET_BYTES_MIN: Final = 24
# The hazards that this middleware can refuse, and the optional fields that it follows.
KNOWS: Final = (*OF_MIDDLEWARE, *ON_REQUEST, "redirects_succeed", "lists_effects")
_AFTER_A_FORM: Final = (302, 303)

_TOKEN: Final = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
_TARGET: Final = re.compile(r"/[!-~]*")
_BASE_URL: Final = re.compile(r"https?://[!-~]+")
_HEADER_VALUE: Final = re.compile(r"[\t -~\x80-\xff]*")
_SQL_TEXT: Final = re.compile(r"[^\x00\ud800-\udfff]*")
_KEY: Final = re.compile(r"[0-9a-f]{64}")
_NUMBER: Final = re.compile(r"[0-9]{1,19}")
_INT_MAX: Final = 2**31 - 1

Headers = Sequence[tuple[str, str]]
# The keys and indexes that lead to a value in a JSON document.
Place = tuple[str | int, ...]


class MalformedError(Exception):
    """A signed envelope does not follow the protocol. Nothing has run."""


class Reason(enum.StrEnum):
    """The failures that raytx treats in a way of their own."""

    MISSING_FIELD = "missing_field"
    UNUSED = "unused"
    EXPIRED = "expired"
    TOO_LARGE = "too_large"
    MALFORMED = "malformed"


class CannotJoinError(Exception):
    """A request cannot be part of a flow, and sending it again would not help."""

    def __init__(self, message: str, reason: Reason | None = None) -> None:
        super().__init__(message)
        self.reason = reason


class RuinedError(CannotJoinError):
    """In addition, the transaction cannot stay open for other requests."""


class ConflictError(Exception):
    """A request must run again once another transaction has ended."""


class Outcome(enum.StrEnum):
    OPEN = "open"
    PREPARED = "prepared"
    ROLLED_BACK = "rolled_back"
    CONFLICT = "conflict"
    UNCLAIMED = "unclaimed"
    REFUSED = "refused"
    ERROR = "error"


@dataclass(frozen=True, slots=True)
class Reference:
    """Copies a field of an earlier response to a path segment (a number) or into the JSON body."""

    response: int
    field: Place
    into: int | Place


@dataclass(frozen=True, slots=True)
class CookieRules:
    """`base_url` is the app's address for raytx. `fixed` names the cookies that must not change."""

    base_url: str
    fixed: Sequence[str]


@dataclass(frozen=True, slots=True)
class Request:
    method: str
    target: str
    headers: Headers
    body: bytes
    references: Sequence[Reference] = ()
    cookies: CookieRules | None = None
    redirects_succeed: bool = False

    @property
    def is_read(self) -> bool:
        return self.method in ("GET", "HEAD")

    @property
    def url(self) -> str:
        return (self.cookies.base_url if self.cookies else "") + self.target

    def __str__(self) -> str:
        """The query is left out, because it may contain credentials."""
        return f"{self.method} {self.target.partition('?')[0]}"


@dataclass(frozen=True, slots=True)
class Response:
    status: int
    headers: Headers
    body: bytes
    redirects_succeed: bool = False

    @property
    def is_success(self) -> bool:
        is_accepted = self.redirects_succeed and self.status in _AFTER_A_FORM
        return is_accepted or 200 <= self.status < 300  # noqa: PLR2004


@dataclass(frozen=True, slots=True)
class Prepare:
    """`receipt` has the store, the identity, the transaction, the execution and the number."""

    name: str
    role: str
    schema: str
    receipt: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Open:
    """Asks to wait for another envelope, which `key` decrypts, instead of preparing."""

    key: bytes
    timeout_ms: int
    # The longest silence in the response; 0 if raytx would not understand a heartbeat.
    heartbeat_ms: int = 0


@dataclass(frozen=True, slots=True)
class Envelope:
    """`kept` counts the earlier requests of an open transaction whose writes stay."""

    claim: int
    session: str
    lock_timeout_ms: int
    timeout_ms: int
    prepare: Prepare | None
    requests: Sequence[Request]
    open: Open | None = None
    kept: int = 0
    rules: HazardRules = DEFAULT_RULES
    refuses: frozenset[str] = frozenset()
    lists_effects: bool = False


class OutsideEffect(NamedTuple):
    """The four parts of a sentence such as "POST /x deletes the file /a.pdf (x.py, line 3)"."""

    request: str
    action: str
    target: str
    place: str


@dataclass(frozen=True, slots=True)
class Answer:
    outcome: Outcome
    message: str = ""
    sqlstate: str = ""
    responses: Sequence[Response] = ()
    reason: Reason | None = None
    is_read: bool = False
    has_written: bool = False
    warnings: Sequence[str] = ()
    knows: Sequence[str] = KNOWS
    effects: Sequence[OutsideEffect] = ()

    def as_response(self, claim: int) -> Response:
        return _own_response(
            200, "application/json", self._json(claim), ("Raytx-Claim", str(claim))
        )

    def as_event(self, claim: int) -> Response:
        """Return a part of a streamed response, which a proxy must not buffer."""
        headers = [("Content-Type", "text/event-stream"), ("X-Accel-Buffering", "no")]
        headers += [("Raytx-Version", "1"), ("Raytx-Claim", str(claim))]
        return Response(status=200, headers=headers, body=b"data: %b\n\n" % self._json(claim))

    def _json(self, claim: int) -> bytes:
        responses = [
            {"status": one.status, "headers": one.headers, "body": _base64(one.body)}
            for one in self.responses
        ]
        fields = {name: getattr(self, name) for name in self.__dataclass_fields__}
        return json.dumps({**fields, "claim": claim, "responses": responses}).encode()


# A comment in the stream of events, which follows the first answer.
HEARTBEAT: Final = Response(status=200, headers=(), body=b":\n\n")


class Secrets:
    """Verifies signatures as Standard Webhooks specifies (https://www.standardwebhooks.com)."""

    def __init__(self, secret: object) -> None:
        """Accept one secret, or several in a list or separated by white space."""
        given = secret if isinstance(secret, list | tuple) else [secret]
        texts = []
        for one in given:
            # Any other type counts as an empty secret, which is refused below.
            texts += one.split() if isinstance(one, str) else [""]
        self._keys = [_key_of(text) for text in texts]
        if min(map(len, self._keys), default=0) < SECRET_BYTES_MIN:
            raise ValueError(
                f"Join: `secret` must be whsec_ followed by at least {SECRET_BYTES_MIN} random "
                'bytes in base64: make one with `echo "whsec_$(openssl rand -base64 32)"`, and '
                "give the same one to raytx"
            )

    def have_signed(self, identity: str, timestamp: str, signatures: str, body: bytes) -> bool:
        """The timestamp's age does not matter, because the claim turns a late copy away."""
        signed = f"{identity}.{timestamp}.".encode(errors="replace") + body
        valid = [f"v1,{_base64(hmac.digest(key, signed, hashlib.sha256))}" for key in self._keys]
        given = [one for one in signatures.split() if one.isascii()]
        return any(hmac.compare_digest(one, other) for one in given for other in valid)


def rejection(status: int, message: str) -> Response:
    """Return the response to a message of which nothing has run."""
    return _own_response(status, "text/plain; charset=utf-8", message.encode(errors="replace"))


def parse(body: bytes) -> Envelope:
    """Raise `MalformedError`, with the name of the field, unless `body` is a valid envelope."""
    try:
        fields = _typed(json.loads(body), dict, "the envelope")
    except ValueError, RecursionError:
        raise MalformedError("the envelope is not JSON") from None
    requests = _typed(fields.get("requests"), list, "requests")
    kept = _number(fields.get("kept", 0), "kept", lowest=0, highest=REQUESTS_MAX)
    if (count := kept + len(requests)) > REQUESTS_MAX:
        raise MalformedError(
            f"a transaction may have at most {REQUESTS_MAX:,} requests, not {count:,}"
        )
    return Envelope(
        claim=_number(fields.get("claim"), "claim", lowest=0, highest=2**63 - 1),
        session=_text(fields.get("session"), _SQL_TEXT, "session"),
        lock_timeout_ms=_number(
            fields.get("lock_timeout_ms"), "lock_timeout_ms", lowest=1, highest=_INT_MAX
        ),
        timeout_ms=_number(fields.get("timeout_ms"), "timeout_ms", lowest=1, highest=_INT_MAX),
        prepare=None if fields.get("prepare") is None else _prepare(fields["prepare"]),
        requests=[
            _request(request, at, redirects_succeed=fields.get("redirects_succeed") is True)
            for at, request in enumerate(requests)
        ],
        open=None if fields.get("open") is None else _open(_typed(fields["open"], dict, "open")),
        kept=kept,
        rules=HazardRules(
            _names(fields, "allows"), _typed(fields.get("service", ""), str, "service")
        ),
        refuses=_names(fields, "refuses"),
        lists_effects=fields.get("lists_effects") is True,
    )


def _names(fields: dict[str, object], name: str) -> frozenset[str]:
    return frozenset(_typed(one, str, name) for one in _typed(fields.get(name, []), list, name))


def _open(fields: dict[str, object]) -> Open:
    key = bytes.fromhex(_text(fields.get("key"), _KEY, "open.key"))
    return Open(
        key,
        _number(fields.get("timeout_ms"), "open.timeout_ms", lowest=1, highest=_INT_MAX),
        _number(fields.get("heartbeat_ms", 0), "open.heartbeat_ms", lowest=0, highest=_INT_MAX),
    )


def _prepare(value: object) -> Prepare:
    fields = _typed(value, dict, "prepare")
    name, role, schema = (
        _text(fields.get(key), _SQL_TEXT, f"prepare.{key}") for key in ("name", "role", "schema")
    )
    columns = (_SQL_TEXT, _SQL_TEXT, _SQL_TEXT, _NUMBER, _NUMBER)
    given = _typed(fields.get("receipt"), list, "prepare.receipt")
    if len(given) != len(columns):
        raise MalformedError(f"prepare.receipt must have {len(columns)} elements")
    pairs = zip(given, columns, strict=True)
    return Prepare(name, role, schema, tuple(_text(*pair, "prepare.receipt") for pair in pairs))


def _request(value: object, at: int, *, redirects_succeed: bool) -> Request:
    name = f"requests[{at}]"
    fields = _typed(value, dict, name)
    try:
        body = base64.b64decode(_typed(fields.get("body"), str, f"{name}.body"), validate=True)
    except ValueError:
        raise MalformedError(f"{name}.body is not base64") from None
    headers = _typed(fields.get("headers"), list, f"{name}.headers")
    references = _typed(fields.get("references") or [], list, f"{name}.references")
    return Request(
        _text(fields.get("method"), _TOKEN, f"{name}.method"),
        _text(fields.get("target"), _TARGET, f"{name}.target"),
        [_header(header, f"{name}.headers") for header in headers],
        body,
        [_reference(reference, at, f"{name}.references") for reference in references],
        None if fields.get("cookies") is None else _cookies(fields["cookies"], f"{name}.cookies"),
        redirects_succeed,
    )


def _cookies(value: object, name: str) -> CookieRules:
    fields = _typed(value, dict, name)
    fixed = [_typed(one, str, name) for one in _typed(fields.get("fixed"), list, f"{name}.fixed")]
    return CookieRules(_text(fields.get("base_url"), _BASE_URL, f"{name}.base_url"), fixed)


def _header(value: object, name: str) -> tuple[str, str]:
    match value:
        case [key, text]:
            key = _text(key, _TOKEN, f"a name in {name}").lower()
            return key, _text(text, _HEADER_VALUE, f"the header {key} in {name}")
    raise MalformedError(f"{name} must contain pairs of a name and a value")


def _reference(value: object, at: int, name: str) -> Reference:
    fields = _typed(value, dict, name)
    response = _number(fields.get("response"), f"{name}: response", lowest=0, highest=at - 1)
    field = _place(fields.get("field"), f"{name}: field")
    if fields.get("segment") is None:
        return Reference(response, field, _place(fields.get("json"), f"{name}: json"))
    segment = _number(fields["segment"], f"{name}: segment", lowest=0, highest=_INT_MAX)
    return Reference(response, field, segment)


def _place(value: object, name: str) -> Place:
    keys = tuple(_typed(value, list, name))
    if not all(type(key) in (str, int) for key in keys):
        raise MalformedError(f"{name} must contain only strings and integers")
    return keys


def _typed[T](value: Any, kind: type[T], name: str) -> T:
    if type(value) is not kind:
        raise MalformedError(f"{name} must be a {kind.__name__}, not {type(value).__name__}")
    return value


def _number(value: object, name: str, lowest: int, highest: int) -> int:
    if not lowest <= (number := _typed(value, int, name)) <= highest:
        raise MalformedError(f"{name} must be from {lowest} to {highest}, not {number}")
    return number


def _text(value: object, pattern: re.Pattern[str], name: str) -> str:
    text = _typed(value, str, name)
    if not pattern.fullmatch(text):
        raise MalformedError(f"{name} is empty, or has a character that is not allowed there")
    return text


def _key_of(secret: str) -> bytes:
    try:
        return base64.b64decode(secret.removeprefix("whsec_"), validate=True)
    except binascii.Error, ValueError:
        return b""


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def _own_response(status: int, media_type: str, body: bytes, *more: tuple[str, str]) -> Response:
    headers = [("Content-Type", media_type), ("Content-Length", str(len(body)))]
    return Response(status, [*headers, ("Raytx-Version", "1"), *more], body)
