"""The page on the HTTP API names every route."""

from __future__ import annotations

import re
from pathlib import Path

from raytx.actors.shop.serializable import app as shop
from raytx.definitions.definition import newest
from raytx.serve.openapi import openapi_document

PAGE = (Path(__file__).resolve().parents[3] / "docs/how-to/serve-http.md").read_text()


def test_the_manual_lists_every_route() -> None:
    named = {
        (method, re.sub(r"\{\w+\}", "{}", path.partition("?")[0]))
        for method, path in re.findall(r"`(GET|POST) (/v1/[^`]+)`", PAGE)
    }
    paths = openapi_document(newest(shop.flows), shop)["paths"]
    # The OpenAPI document has a separate path for each flow, event, service and query.
    variable = re.compile(
        r"(?:(?<=/flows/)|(?<=/events/)|(?<=/services/)|(?<=/queries/))\w+|\{\w+\}"
    )
    assert named == {
        (method.upper(), variable.sub("{}", path))
        for path, methods in paths.items()
        for method in methods
    }
