"""Runs an app in each of the set-ups in which a safeguard must hold."""

import asyncio
import warnings
from contextlib import contextmanager

import pytest
import uvloop

from integration.shop import running
from needs import on_postgres
from raytx import connect
from samples import sample

SET_UPS = [
    pytest.param("on Ray", marks=pytest.mark.needs_ray),
    on_postgres("in one process"),
    # Some web servers make uvloop the default, as Ray does.
    on_postgres("under uvloop"),
]
# For the further cases of a safeguard that another test runs on Ray.
ON_RAY_AT_NIGHT = sample(SET_UPS[1:2], long=SET_UPS[:2])


@contextmanager
def deployed(app, set_up, request, settings=None):
    """Yield a client. Without Ray, the data is in PostgreSQL."""
    if set_up == "on Ray":
        request.getfixturevalue("head")
        with running(request.getfixturevalue("tmp_path") / "data", app, settings) as client:
            yield client
        return
    request.getfixturevalue("monkeypatch").setattr("raytx.deploy.in_process.host.FINISH_S_MAX", 0)
    data = request.getfixturevalue("postgres_url")
    with (
        _with_default_loop(is_uvloop=set_up == "under uvloop"),
        connect(data, app=app, settings=settings, in_process=True) as client,
    ):
        yield client


@contextmanager
def _with_default_loop(*, is_uvloop):
    # Python 3.14 deprecates policies.
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        before = asyncio.get_event_loop_policy()
        asyncio.set_event_loop_policy(uvloop.EventLoopPolicy() if is_uvloop else before)
    try:
        yield
    finally:
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            asyncio.set_event_loop_policy(before)
