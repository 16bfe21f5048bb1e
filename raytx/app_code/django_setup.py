"""Imports an app's module with Django set up, as `manage.py` and `wsgi.py` do for their code.

A module cannot call `django.setup()` itself if Django imports it during its own set-up, as it does
with everything that an `admin.py` imports.
"""

import importlib
import importlib.util
import os
import sys
import tomllib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Final

from raytx.app_code.import_path import CODE_MANIFEST, is_installed
from raytx.errors import config_error
from raytx.extras import from_extra
from raytx.values.text_files import UnreadableFileError, read_text

SETTINGS_VARIABLE: Final = "DJANGO_SETTINGS_MODULE"
# Has the same value if raytx has set that variable, and so tells child processes that it is no
# choice of the user's.
_SET_BY_RAYTX: Final = "RAYTX_PROJECT_DJANGO_SETTINGS"
PYPROJECT: Final = Path("pyproject.toml")
# The exceptions with which Django says that it is not set up, and words from their messages.
_NOT_SET_UP: Final = {"AppRegistryNotReady": "", "ImproperlyConfigured": "are not configured"}


def import_with_django(
    name: str, load: Callable[[str], ModuleType] = importlib.import_module
) -> ModuleType:
    """Import a module, after `django.setup()` if its project asks for that, or it needs that.

    Raises:
        DefiniteError: E_CONFIG if the module needs Django, but nothing names the settings.
    """
    if name not in sys.modules and (settings := _settings_for(name)):
        set_up_django(settings)
    try:
        return load(name)
    except Exception as error:
        if not _lacks_django(error):
            raise
        if not os.environ.get(SETTINGS_VARIABLE):
            raise config_error(
                f"app: {name} needs Django, which is not set up ({error}). Name your settings "
                f'under [tool.raytx] in {PYPROJECT}, as in django_settings = "mysite.settings"',
                "app",
            ) from error
    _set_up()
    return load(name)


def set_up_django(settings: str) -> None:
    """Call `django.setup()` with a project's settings, unless it has been called."""
    name_settings(settings)
    _set_up()


def name_settings(settings: str) -> None:
    """Tell Django the project's settings, unless the user has set its variable."""
    if os.environ.get(SETTINGS_VARIABLE, "") in ("", os.environ.get(_SET_BY_RAYTX)):
        os.environ[SETTINGS_VARIABLE] = settings
        os.environ[_SET_BY_RAYTX] = settings


def settings_named_in(folder: Path) -> str:
    """Return a project's `django_settings`. Other code reports the mistakes in its file."""
    with suppress(UnreadableFileError, OSError, ValueError, TypeError, KeyError):
        settings = tomllib.loads(read_text(folder / PYPROJECT))["tool"]["raytx"]["django_settings"]
        return settings if isinstance(settings, str) else ""
    return ""


def _settings_for(name: str) -> str:
    """Find the module's project, which may be a deployed copy, or else the working directory."""
    package = name.partition(".")[0]
    location = None if package == "raytx" else _location_of(package)
    if location is None:
        return ""
    if is_installed(location):
        return settings_named_in(Path()) or os.environ.get(_SET_BY_RAYTX, "")
    for folder in location.parents:
        if (folder / CODE_MANIFEST).is_file():
            break
        if (folder / PYPROJECT).is_file():
            return settings_named_in(folder)
    return ""


def _location_of(package: str) -> Path | None:
    """Return a top-level module's file or folder, without importing it."""
    with suppress(ImportError, ValueError):
        spec = importlib.util.find_spec(package)
        places = [*(spec.submodule_search_locations or ()), spec.origin] if spec else []
        return next((Path(place).absolute() for place in places if place), None)
    return None


def _set_up() -> None:
    with from_extra("django", "a Django project"):
        import django  # noqa: PLC0415 - it is an extra
        from django.apps import apps  # noqa: PLC0415

    # `loading` stays true once Django's set-up has begun, also after a failure.
    if not apps.loading:
        django.setup()


def _lacks_django(error: BaseException | None) -> bool:
    registry = getattr(sys.modules.get("django.apps"), "apps", None)
    if registry is not None and registry.loading:
        return False
    while error is not None:
        kind = type(error)
        words = _NOT_SET_UP.get(kind.__name__) if kind.__module__.startswith("django.") else None
        if words is not None and words in str(error):
            return True
        error = error.__cause__ or error.__context__
    return False
