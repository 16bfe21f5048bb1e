"""The released manual's shop, also with Stripe and as a Django project."""

import re
import shlex

import pytest

from programs.releases import MANUAL

pytestmark = pytest.mark.usefixtures("postgres_installed")
FIXTURES = "import pytest\n\n\n@pytest.fixture\ndef postgres_installed(): ...\n"


def run_released_test(user, guide, selection):
    """Run one of the release's own tests of a guide, which uses only public names and commands."""
    (user.shell.folder / "story_fixtures.py").write_text(FIXTURES)
    tests = shlex.quote(str(MANUAL.root / "tests"))
    options = f"-c /dev/null --noconftest --import-mode=importlib -p story_fixtures -k {selection}"
    command = f"PYTHONPATH=.:{tests} pytest {options} {tests}/system/docs/test_{guide}_guide.py"
    assert re.search(r"\b1 passed", user.shell.run(command))


@pytest.mark.parametrize(("template", "count"), [("shop", 5), ("django", 3)])
def test_a_new_shop_passes_its_own_tests(user, template, count):
    user.type(f"raytx new shop --template {template} && cd shop")
    assert f"{count} passed" in user.shell.run("pytest")
    user.type("raytx test --seconds 1 --strict")


def test_the_books_balance_through_kills_an_outage_and_a_deploy(user):
    run_released_test(user, "shop", "books_balance")


def test_the_shop_with_stripe_passes_its_own_tests(user):
    run_released_test(user, "stripe", "own_tests")


def test_the_shop_with_stripe_takes_3d_secure(user):
    run_released_test(user, "stripe", "3d_secure")


def test_the_commands_of_the_django_guide_work(user):
    run_released_test(user, "django", "the_commands_work")
