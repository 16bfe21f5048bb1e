"""Finds out whether an app can be imported in an actor, when a start makes no progress.

An actor that exits while it imports the app cannot say why, and Ray restarts it forever. Counting
its restarts would not do: shards also crash at a start until they have quarantined a transaction.
"""

from __future__ import annotations

from raytx.orchestrator.errors import RaytxError
from raytx.orchestrator.runtime.app import load_app
from raytx.orchestrator.user_code import describe_failure


class ImportProbe:
    """An asynchronous Ray actor like the others, which does nothing but import the app."""

    async def problem(self, app_path: str) -> str:
        """Return why the import fails, with the app's line; "" if it succeeds."""
        try:
            load_app(app_path)
        except RaytxError as error:
            return error.message
        except BaseException as error:  # noqa: BLE001 - such as SystemExit, which would end the actor
            return f"app: {app_path!r} fails when it is imported: {describe_failure(error)}"
        return ""
