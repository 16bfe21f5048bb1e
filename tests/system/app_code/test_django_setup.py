"""raytx sets Django up for an app whose project asks for it, or whose import needs it."""

import pytest

from integration.user_programs import run

SETTINGS = 'INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes"]'
MODELS = "from django.contrib.auth.models import User"
OWN_SETUP = """
import os, django
os.environ.setdefault("DJANGO_SETTINGS_MODULE", "own")
django.setup()
"""
KEY = '[tool.raytx]\ndjango_settings = "keyed"\nmistake = 1'
LOAD = """
import os, sys
from raytx.application.app import load_app
sys.path.insert(0, "project/src")
load_app("flows:app")
apps = getattr(sys.modules.get("django.apps"), "apps", None)
print(os.environ["DJANGO_SETTINGS_MODULE"] if apps and apps.ready else "not set up")
"""


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Import an app in a new process, from outside its project."""

    def write_and_load(top, pyproject="", variable="", **options):
        source = tmp_path / "project/src"
        source.mkdir(parents=True)
        (source.parent / "pyproject.toml").write_text(pyproject)
        for name in ("keyed", "variable", "own"):
            (source / f"{name}.py").write_text(SETTINGS)
        (source / "flows.py").write_text(f"{top}\nfrom raytx import App\napp = App(flows=[])")
        monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)
        if variable:
            monkeypatch.setenv("DJANGO_SETTINGS_MODULE", variable)
        return run(tmp_path, "-c", LOAD, **options)[-1]

    return write_and_load


@pytest.mark.parametrize(
    ("top", "pyproject", "variable", "used"),
    [
        ("", KEY, "", "keyed"),
        (MODELS, KEY, "variable", "variable"),
        (MODELS, "", "variable", "variable"),
        ("", "[broken", "variable", "not set up"),
        (OWN_SETUP + MODELS, "", "", "own"),
    ],
    ids=["key", "variable wins", "after a failure", "not needed", "own set-up"],
)
def test_the_settings_are_chosen(load, top, pyproject, variable, used):
    assert load(top, pyproject, variable) == used


def test_an_app_that_needs_django_is_told_the_key(load):
    assert 'django_settings = "mysite.settings"' in load(MODELS, fails=True)


def test_another_failure_of_the_import_is_reported_as_it_is(load):
    assert "ZeroDivisionError" in load("1 / 0", variable="variable", fails=True)
