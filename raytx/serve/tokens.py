"""Named tokens of the HTTP API, each with its own rights."""

import re
import tomllib
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field, fields
from http import HTTPStatus
from pathlib import Path
from typing import Final, Literal

from raytx.application.app import App
from raytx.definitions.flow import Flow
from raytx.errors import ErrorCode, config_error
from raytx.limits import ECHO_CHARS_MAX, clipped
from raytx.orchestrator.transaction_log.names import did_you_mean
from raytx.serve.documents import RequestError
from raytx.values.text_files import UnreadableFileError, read_text

Right = Literal["submit", "look_up", "search", "cancel", "events", "queries", "changes", "redrive"]

TOKEN_CHARS_MIN: Final = 32
ALL: Final = "*"
_VERBS: Final[dict[Right, str]] = {
    "submit": "submit",
    "look_up": "look up",
    "search": "search for",
    "cancel": "cancel",
    "events": "send",
    "queries": "run",
    "changes": "follow the changes of",
    "redrive": "redrive",
}
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9 _.@-]{0,63}")


@dataclass(frozen=True, kw_only=True)
class Token:
    """A bearer token with limited rights. A request that needs any other right gets a 403.

    Each right is a list of names, in which "*" stands for all names.

    If a token may cancel a transaction but not look it up, the response to the cancel has the
    status, but no results. If the transaction had already aborted, the response does not say why.

    Args:
        name: identifies the token in error messages, and is recorded as the sender of its events.
        secret: the text that callers send, at least 32 characters long. While you rotate the
            secret, give a list of the old and the new one.
        submit: the flows that callers may submit.
        look_up: the flows whose transactions callers may look up by id or key.
        search: the flows whose transactions callers may list.
        cancel: the flows whose transactions callers may cancel.
        events: the events that callers may send, to any flow that has such an event.
        queries: the queries that callers may run, also in snapshots, as "service.query" or
            "service.*". A query without a request must be named.
        changes: the flows whose commits callers get from the change feed, with all their content.
        redrive: the flows whose aborted transactions callers may run again.

    Raises:
        DefiniteError: E_CONFIG, naming the token and the field.
    """

    name: str
    secret: str | Collection[str] = field(repr=False)
    submit: Collection[str] = ()
    look_up: Collection[str] = ()
    search: Collection[str] = ()
    cancel: Collection[str] = ()
    events: Collection[str] = ()
    queries: Collection[str] = ()
    changes: Collection[str] = ()
    redrive: Collection[str] = ()

    def __post_init__(self) -> None:
        if not isinstance(self.name, str) or not _NAME.fullmatch(self.name):
            raise config_error(
                "the name of a token must be 1 to 64 letters, digits, spaces and _ . @ -"
            )
        secrets = [self.secret] if isinstance(self.secret, str) else self.secret
        if not _is_texts(secrets) or min(map(len, secrets), default=0) < TOKEN_CHARS_MIN:
            raise config_error(
                f"token {self.name!r}: `secret` must have at least {TOKEN_CHARS_MIN} characters: "
                "generate one with `openssl rand -hex 32`"
            )
        object.__setattr__(self, "secret", tuple(secrets))
        for right in _VERBS:
            names = getattr(self, right)
            if not _is_texts(names):
                raise config_error(
                    f'token {self.name!r}: `{right}` must be a list of names, or ["*"] for all'
                )
            object.__setattr__(self, right, frozenset(names))


@dataclass(frozen=True)
class Caller:
    """The sender of a request. `token` is None if the caller has every right."""

    token: Token | None = None

    def has_all(self, right: Right) -> bool:
        return self.token is None or ALL in getattr(self.token, right)

    def has_any(self, right: Right) -> bool:
        return self.token is None or bool(getattr(self.token, right))

    def has(self, right: Right, name: str) -> bool:
        if self.token is None:
            return True
        names = getattr(self.token, right)
        of_service = right == "queries" and f"{name.partition('.')[0]}.{ALL}" in names
        return ALL in names or name in names or of_service

    def require_any(self, right: Right) -> None:
        """Refuse a caller who has this right for no name at all."""
        if not self.has_any(right):
            kind = right if right in ("events", "queries") else "transactions"
            raise self.forbidden(right, f"any {kind}")

    def require(self, right: Right, name: str, shown: str = "") -> None:
        """Refuse a caller who lacks this right for a name; `shown` replaces the name in errors."""
        if not self.has(right, name):
            raise self.forbidden(right, shown or repr(clipped(name, ECHO_CHARS_MAX)))

    def forbidden(self, right: Right, what: str) -> RequestError:
        assert self.token is not None
        problem = f"the token {self.token.name!r} may not {_VERBS[right]} {what}"
        return RequestError(HTTPStatus.FORBIDDEN, problem, "Authorization", ErrorCode.FORBIDDEN)


def read_tokens(path: Path) -> list[Token]:
    """Read a TOML file that has one table for each token, or raise E_CONFIG."""
    try:
        tables = tomllib.loads(read_text(path))
    except UnreadableFileError as error:
        raise config_error(f"--tokens: {path} {error}") from None
    except RecursionError:
        raise config_error(f"--tokens: {path} is nested too deeply") from None
    except ValueError as error:
        raise config_error(f"--tokens: {path} cannot be read as TOML: {error}") from None
    if not tables:
        raise config_error(f"--tokens: {path} has no tokens")
    known = {member.name for member in fields(Token)} - {"name"}
    for name, table in tables.items():
        if not isinstance(table, dict) or "secret" not in table:
            raise config_error("--tokens: each token is a table: write [NAME], then its secret")
        if unknown := table.keys() - known:
            hint = did_you_mean(min(unknown), known) or f"; there are {', '.join(sorted(known))}"
            raise config_error(f"token {name!r}: there is no right {min(unknown)!r}{hint}")
    return [Token(name=name, **table) for name, table in tables.items()]


def check_rights(tokens: Iterable[Token], app: App) -> None:
    """Raise E_CONFIG if a right names something that the app does not have."""
    known: dict[str, set[str]] = dict.fromkeys(_VERBS, {flow.name for flow in app.flows})  # noqa: RUF024 - never changed
    known["events"] = {
        event for flow in app.flows if isinstance(flow, Flow) for event in flow.by_event
    }
    known["queries"] = {
        f"{service.name}.{name}"
        for service in app.services
        for name in (ALL, *service.models_of_queries())
    }
    for token in tokens:
        for right, names in known.items():
            if unknown := getattr(token, right) - names - {ALL}:
                raise config_error(
                    f"token {token.name!r}: `{right}` has {min(unknown)!r}, which is not in the "
                    f"app{did_you_mean(min(unknown), names)}"
                )


def _is_texts(value: object) -> bool:
    return isinstance(value, list | tuple | set | frozenset) and all(
        isinstance(item, str) for item in value
    )
