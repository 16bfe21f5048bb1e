"""The console and `raytx show` report only what has happened, in one process and on Ray."""

import json

import pytest

from integration.console_browser import opened_page, running_browser, running_console
from integration.console_story import APP, Story
from integration.shop import running
from polling import WAIT_S, until
from raytx import Settings, connect
from samples import sample


def tell_story(client, folder):
    with (
        running_console(folder / "data") as url,
        running_browser() as browser,
        opened_page(browser, url, statuses=(400, 409)) as page,
    ):
        page.goto("/")
        page.locator(".connection-attached").wait_for()
        Story(page, client, folder / "data", folder).tell()


@pytest.mark.usefixtures("browser_installed")
@pytest.mark.parametrize(
    "set_up",
    ["in one process", *sample([], long=[pytest.param("on Ray", marks=pytest.mark.needs_ray)])],
)
def test_an_operators_day(set_up, request, tmp_path):
    if set_up == "on Ray":
        request.getfixturevalue("head")
        deployment = running(tmp_path / "data", APP, Settings(shards=2))
    else:
        deployment = connect(tmp_path / "data", app=APP, in_process=True)
    with deployment as client:
        tell_story(client, tmp_path)


def test_show_sums_up_many_starts(tmp_path):
    with connect(tmp_path / "data", app=APP, in_process=True) as client:
        story = Story(None, client, tmp_path / "data", tmp_path)
        client.submit("fan_out", story.order("many"), key="many").outcome(WAIT_S)
        until(lambda: "starts of remind: 500 (500 committed)" in story.command("show", "many"))
        assert len(story.command("show", "many")) < 1_500
        assert len(json.loads(story.command("show", "many", "--json"))["steps"]) == 500
