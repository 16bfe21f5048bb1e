"""Finds out whether this program could run the deployment that another program is running."""

from msgspec.structs import replace

from raytx.application.app import App
from raytx.definitions.settings import Settings
from raytx.deploy.check.app_definitions import is_unchanged, stored_definitions
from raytx.deploy.check.check_process import obstacles_of_loaded
from raytx.deploy.check.obstacles import lasting, refuse
from raytx.deploy.connection.app_choice import needs_named_app, path_to_record, unnamed_app_error
from raytx.deploy.connection.attachment import Deployment
from raytx.deploy.in_process.loaded_code import loaded_definitions
from raytx.deploy.launch import check_settings
from raytx.errors import DefiniteError


def why_unfit(joined: Deployment, settings: Settings | None) -> str:
    """Return the error with which a takeover would fail now, or "".

    Raises:
        IndefiniteError: E_UNREACHABLE if the database does not answer.
    """
    place = joined.place
    if joined.given is None and needs_named_app(joined.record):
        return unnamed_app_error(joined.record).message
    try:
        app = joined.app
        if isinstance(joined.given, App):
            path_to_record(app, joined.app_path, joined.record)
        check_settings(app, settings)
        deployed = stored_definitions(place)
        own = loaded_definitions(app, joined.app_path, "")
        # This program has made no copy of its code, so only the sources can be compared.
        if deployed is not None and is_unchanged(replace(deployed, code=""), own):
            return ""
        if found := obstacles_of_loaded(place, app, own):
            refuse(lasting(place, found))
    except DefiniteError as error:
        return error.message
    return ""
