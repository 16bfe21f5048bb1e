"""The tutorial of the released manual, and the projects that its `raytx new` writes."""

import pytest

from dev_terminal import RUNNING, dev_terminal
from programs.releases import MANUAL
from raytx.cli.dev.private_server import stop_server
from release.projects import DATA, ORDERS, buy


def test_the_tutorial(server, user):
    user.read(MANUAL.page("tutorial/first-app.md"))


@pytest.mark.parametrize("option", ["", "--postgres"], ids=["state", "postgres"])
def test_a_new_project(postgres_installed, user, option):
    user.type(f"raytx new shop {option} && cd shop")
    assert "3 passed" in user.shell.run("pytest")
    user.type("raytx test --seconds 60 --strict")
    project = user.shell.folder
    user.shell.callback(stop_server, project / DATA, deletes=True)
    with dev_terminal(project) as dev:
        dev.expect(RUNNING)
        for order in ORDERS:
            buy(dev, *order)
        user.type("raytx query loyalty points '\"ada\"'", "20\n")
        user.type("raytx audit")
