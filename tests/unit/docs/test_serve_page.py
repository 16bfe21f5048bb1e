"""The page on the HTTP API names every route."""

from __future__ import annotations

import re
from pathlib import Path

from raytx.actors.shop import app as shop
from raytx.orchestrator.core.admission import newest
from raytx.orchestrator.serve.openapi import openapi_document

PAGE = (Path(__file__).resolve().parents[3] / "docs/how-to/serve-http.md").read_text()


def test_every_address_stands_on_the_page() -> None:
    named = {
        (method, re.sub(r"\{\w+\}", "{}", path.partition("?")[0]))
        for method, path in re.findall(r"`(GET|POST) (/v1/[^`]+)`", PAGE)
    }
    sagas = {saga.name for saga in shop.sagas}
    paths = openapi_document(newest(shop.sagas))["paths"]
    assert named == {
        (
            method.upper(),
            "/".join("{}" if part in sagas or "{" in part else part for part in path.split("/")),
        )
        for path, methods in paths.items()
        for method in methods
    }
