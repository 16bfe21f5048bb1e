"""Finds out whether this program could run the deployment that another program is running."""

from msgspec.structs import replace

from raytx.deploy.check.app_definitions import is_unchanged, stored_definitions
from raytx.deploy.check.check_process import obstacles_of_loaded
from raytx.deploy.check.obstacles import lasting, refuse
from raytx.deploy.in_process.loaded_code import loaded_definitions
from raytx.deploy.launch import check_settings
from raytx.orchestrator.application.app import App
from raytx.orchestrator.definitions.settings import Settings
from raytx.orchestrator.errors import DefiniteError
from raytx.orchestrator.storage.place import Place


def why_unfit(place: Place, app: App, app_path: str, settings: Settings | None) -> str:
    """Return the error with which a takeover would fail now, or "".

    Raises:
        IndefiniteError: E_UNREACHABLE if the database does not answer.
    """
    try:
        check_settings(app, settings)
        deployed = stored_definitions(place)
        own = loaded_definitions(app, app_path, "")
        # This program has made no copy of its code, so only the sources can be compared.
        if deployed is not None and is_unchanged(replace(deployed, code=""), own):
            return ""
        if found := obstacles_of_loaded(place, app, own):
            refuse(lasting(place, found))
    except DefiniteError as error:
        return error.message
    return ""
