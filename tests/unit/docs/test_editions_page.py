"""The manual teaches the newest edition, and needs no exception from it."""

import re

from manual import ROOT
from raytx.actors import shop
from raytx.actors.shop import flow, serializable
from raytx.hazards.rules import EDITIONS

# A call with its arguments, which may contain one further level of parentheses.
APP = re.compile(r"(?:= |return )App\(((?:[^()]|\([^()]*\))*)\)")


def undeclared(text: str) -> list[str]:
    found = APP.findall(text)
    return [one for one in found if f"edition={EDITIONS[-1]}" not in one or "allow=" in one]


def test_every_app_in_the_manual_declares_the_newest_edition():
    pages = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("docs/examples/**/*.py")]
    text = "".join(page.read_text() for page in pages if page.name != "hazards.md")
    assert len(APP.findall(text)) > 25
    assert undeclared(text) == []
    assert undeclared("app = App([a()], [])") == ["[a()], []"]


def test_the_example_shop_declares_it_too():
    for app in (shop.app, flow.app, flow.serializable_app, serializable.app):
        assert app.edition == EDITIONS[-1]
        assert app.allow == ()
