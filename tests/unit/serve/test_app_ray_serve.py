"""Ray Serve is optional: without it, the error says what to install."""

from __future__ import annotations

import sys
from unittest.mock import MagicMock

import pytest

from raytx.errors import DefiniteError
from raytx.serve import ray_serve_app


def test_without_ray_serve_the_error_says_what_to_install(monkeypatch):
    # If another test has imported `ray.serve`, it is also an attribute of `ray`.
    monkeypatch.delattr("ray.serve", raising=False)
    monkeypatch.setitem(sys.modules, "ray.serve", None)
    with pytest.raises(DefiniteError, match=r"E_CONFIG: Ray Serve .* pip install 'ray\[serve\]'"):
        ray_serve_app("shop-data")


@pytest.mark.parametrize(("given", "expected"), [(None, 1_000), ({"max_ongoing_requests": 7}, 7)])
def test_a_replica_accepts_many_concurrent_requests(monkeypatch, given, expected):
    serve = MagicMock()
    monkeypatch.setattr("ray.serve", serve, raising=False)
    ray_serve_app("shop-data", deployment=given)
    serve.deployment.assert_called_once_with(max_ongoing_requests=expected)


@pytest.mark.parametrize("data", ["postgresql://shop@127.0.0.1/orders", "shop-data"])
def test_a_replica_on_any_machine_finds_the_data(monkeypatch, tmp_path, data):
    serve = MagicMock()
    connect = MagicMock()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr("ray.serve", serve, raising=False)
    monkeypatch.setattr("raytx.serve.app.connect", connect)
    monkeypatch.setattr("raytx.serve.app.create_app", MagicMock())
    ray_serve_app(data)
    (build,) = serve.ingress.call_args.args
    build()
    connect.assert_called_once_with(data if "://" in data else str(tmp_path / data), app=None)
