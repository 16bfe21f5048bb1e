"""`error_response` maps the client's errors to HTTP statuses in a user's own app."""

from __future__ import annotations

import httpx2
import pytest
from starlette.applications import Starlette
from starlette.routing import Route

from raytx import DefiniteError, IndefiniteError, OverloadedError, RaytxError
from raytx.serve import error_response


@pytest.mark.parametrize(
    ("error", "status", "field", "retry_after"),
    [
        (DefiniteError("E_UNKNOWN", "no such transaction"), 404, None, None),
        (DefiniteError("E_KEY_CONFLICT", "another input"), 409, "key", None),
        (DefiniteError("E_TOO_LATE", "it is decided"), 410, None, None),
        (OverloadedError("the shard is full", 1_500), 429, None, "2"),
        (IndefiniteError("E_UNREACHABLE", "nothing runs on /srv/data"), 503, None, "1"),
    ],
)
async def test_an_error_becomes_a_problem_document(error, status, field, retry_after):
    async def fail(_request):
        raise error

    app = Starlette(routes=[Route("/", fail)], exception_handlers={RaytxError: error_response})
    async with httpx2.AsyncClient(transport=httpx2.ASGITransport(app)) as http:
        response = await http.get("http://localhost/")
    assert response.status_code == status
    assert response.headers.get("retry-after") == retry_after
    assert (response.json()["code"], response.json().get("field")) == (error.code, field)
    assert "/srv" not in response.text
