"""Copies fields of earlier responses into a request, at the places that its references name."""

import json
from collections.abc import Sequence
from dataclasses import replace
from typing import Any
from urllib.parse import quote

from .envelope import CannotJoinError, Place, Reason, Reference, Request, Response


class _Number(str):
    """A JSON number with a fraction, kept as text so that no digit is lost."""

    __slots__ = ()


def resolved(
    request: Request, responses: Sequence[Response], documents: dict[int, object] | None = None
) -> Request:
    """Return the request without references; raises `CannotJoinError` if one leads nowhere.

    `documents` keeps the parsed responses for later requests.
    """
    path, mark, query = request.target.partition("?")
    segments = path.split("/")
    values = {}
    documents = {} if documents is None else documents
    for reference in request.references:
        value = _value(request, reference, responses, documents)
        if not isinstance(reference.into, int):
            values[reference.into] = value
        elif reference.into + 1 < len(segments):
            segments[reference.into + 1] = _segment(request, value)
        else:
            raise CannotJoinError(f"{request} has no path segment {reference.into}")
    body = _with_values(request, values) if values else request.body
    return replace(request, target="/".join(segments) + mark + query, body=body, references=())


def _value(
    request: Request,
    reference: Reference,
    responses: Sequence[Response],
    documents: dict[int, object],
) -> object:
    try:
        if (at := reference.response) not in documents:
            documents[at] = _decode(responses[at].body)
        return _at(documents[at], reference.field)
    except ValueError, LookupError:
        raise CannotJoinError(
            f"{request} refers to the field {list(reference.field)} of response "
            f"{reference.response}, which is not JSON or has no such field",
            Reason.MISSING_FIELD,
        ) from None


def _segment(request: Request, value: object) -> str:
    # Servers decode %2F before they route, so a slash would lead to another endpoint.
    if type(value) not in (str, int) or value in ("", ".", "..") or "/" in str(value):
        raise CannotJoinError(
            f"{request}: a field that goes into the path must be an integer, or text that is one "
            "path segment: send it in the JSON body instead",
            Reason.MISSING_FIELD if value in (None, "") else None,
        )
    return quote(str(value), safe="", errors="replace")


def _with_values(request: Request, values: dict[Place, object]) -> bytes:
    place = next(iter(values))
    try:
        root = [_decode(request.body)]
        for place, value in values.items():
            path = (0, *place)
            _at(root, path)
            _at(root, path[:-1])[path[-1]] = value
    except ValueError, LookupError:
        raise CannotJoinError(f"{request} has no JSON body with the field {list(place)}") from None
    return _encode(root[0]).encode()


def _at(document: Any, place: Place) -> Any:
    for key in place:
        if (type(document), type(key)) not in ((list, int), (dict, str)):
            raise LookupError(key)
        document = document[key]
    return document


def _decode(body: bytes) -> Any:
    return json.loads(body, parse_float=_Number)


def _encode(value: object) -> str:
    if isinstance(value, dict):
        pairs = (f"{json.dumps(key)}:{_encode(item)}" for key, item in value.items())
        return f"{{{','.join(pairs)}}}"
    if isinstance(value, list):
        return f"[{','.join(map(_encode, value))}]"
    return value if isinstance(value, _Number) else json.dumps(value)
