"""Ray Serve is optional: without it, the error says what to install."""

from __future__ import annotations

import sys
from unittest.mock import MagicMock

import pytest

from raytx.orchestrator.errors import DefiniteError
from raytx.serve import ray_serve_app


def test_without_ray_serve_the_error_says_what_to_install(monkeypatch):
    # Another test may have imported it: then it is an attribute of `ray` too
    monkeypatch.delattr("ray.serve", raising=False)
    monkeypatch.setitem(sys.modules, "ray.serve", None)
    with pytest.raises(DefiniteError, match=r"E_CONFIG: Ray Serve .* pip install 'ray\[serve\]'"):
        ray_serve_app("shop-data")


@pytest.mark.parametrize(("given", "expected"), [(None, 1_000), ({"max_ongoing_requests": 7}, 7)])
def test_a_replica_takes_many_requests_at_once(monkeypatch, given, expected):
    serve = MagicMock()
    monkeypatch.setattr("ray.serve", serve, raising=False)
    ray_serve_app("shop-data", deployment=given)
    serve.deployment.assert_called_once_with(max_ongoing_requests=expected)
