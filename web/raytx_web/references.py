"""Copies fields of earlier responses into a request, at the places that its references name."""

import json
from collections.abc import Sequence
from dataclasses import replace
from typing import Any
from urllib.parse import quote

from .envelope import CannotJoinError, Place, Reference, Request, Response


class _Number(str):
    """A JSON number with a fraction, kept as text so that no digit is lost."""

    __slots__ = ()


def resolved(request: Request, responses: Sequence[Response]) -> Request:
    """Return the request without references; raises `CannotJoinError` if one leads nowhere."""
    target, body = request.target, request.body
    for reference in request.references:
        value = _value(request, reference, responses[reference.response])
        if isinstance(reference.into, int):
            target = _with_segment(request, target, reference.into, value)
        else:
            body = _with_value(request, body, reference.into, value)
    return replace(request, target=target, body=body, references=())


def _value(request: Request, reference: Reference, response: Response) -> Any:
    try:
        return _at(_decode(response.body), reference.field)
    except (ValueError, LookupError):
        raise CannotJoinError(
            f"{request} refers to the field {list(reference.field)} of response "
            f"{reference.response}, which is not JSON or has no such field"
        ) from None


def _with_segment(request: Request, target: str, at: int, value: object) -> str:
    # Servers decode %2F before they route, so a slash would lead to another endpoint.
    if type(value) not in (str, int) or value in ("", ".", "..") or "/" in str(value):
        raise CannotJoinError(
            f"{request}: a field that goes into the path must be an integer, or text that is one "
            "path segment: send it in the JSON body instead"
        )
    path, mark, query = target.partition("?")
    segments = path.split("/")
    if at + 1 >= len(segments):
        raise CannotJoinError(f"{request} has no path segment {at}")
    segments[at + 1] = quote(str(value), safe="", errors="replace")
    return "/".join(segments) + mark + query


def _with_value(request: Request, body: bytes, place: Place, value: object) -> bytes:
    try:
        root, path = [_decode(body)], (0, *place)
        _at(root, path)
    except (ValueError, LookupError):
        raise CannotJoinError(f"{request} has no JSON body with the field {list(place)}") from None
    _at(root, path[:-1])[path[-1]] = value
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
