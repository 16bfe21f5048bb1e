"""The apps that the manual teaches need no exception from the hazards' rules."""

import re

from manual import ROOT
from raytx.actors import shop
from raytx.actors.shop import saga, serializable

# A call with its arguments, which may contain one further level of parentheses.
APP = re.compile(r"(?:= |return )App\(((?:[^()]|\([^()]*\))*)\)")


def with_exceptions(text: str) -> list[str]:
    return [one for one in APP.findall(text) if "allow=" in one]


def test_no_app_in_the_manual_allows_a_hazard():
    pages = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("docs/examples/**/*.py")]
    text = "".join(page.read_text() for page in pages if page.name != "hazards.md")
    assert len(APP.findall(text)) > 25
    assert with_exceptions(text) == []
    assert with_exceptions("app = App([a()], allow=names)") == ["[a()], allow=names"]


def test_the_example_shop_allows_none_either():
    for app in (shop.app, saga.app, serializable.app):
        assert app.allow == ()
