"""An abort's code may be any text, and must not change an advised command or its button."""

import shlex

import pytest
from starlette.datastructures import URL, QueryParams

from raytx.admin.advised_commands import with_data
from raytx.console.commands import buttons_for
from raytx.console.queries import action_filters_of
from raytx.values.shell_words import shell_word

CODES = ["SOLD_OUT", "-x", "it's & more", "x --data y", "it's --data y", " SOLD_OUT", "SOLD_OUT\n"]


def advice_on(code):
    return f"`raytx redrive --flow place --code {shell_word(code)}`"


@pytest.mark.parametrize("code", CODES)
def test_a_command_names_the_data_once(code):
    completed = with_data(with_data(advice_on(code), "shop's data"), "other")
    assert shlex.split(completed.strip("`"))[-3:] == [code, "--data", "shop's data"]


@pytest.mark.parametrize("code", CODES)
def test_a_button_selects_the_same_code_as_its_command(code):
    queries = [QueryParams(URL(one.address).query) for one in buttons_for(advice_on(code))]
    selected = [action_filters_of(query).code for query in queries]
    assert selected == ([code] if code == code.strip() else [])
