"""Finds the decimal context that an app has on Ray, for code that runs in the caller's process."""

import decimal
import json
import select
import subprocess
import sys
from contextlib import suppress

from raytx.deploy.processes.child_process import Reporter, read_result, start_importer
from raytx.orchestrator.app_code.import_path import code_path, import_path
from raytx.orchestrator.application.app import App, decimals_of, load_app
from raytx.orchestrator.application.app_decimals import context_with, settings_of
from raytx.orchestrator.errors import RaytxError
from raytx.orchestrator.patience import stretched

IMPORT_S_MAX = 30.0


def decimal_context_of(app: App, app_path: str) -> decimal.Context:
    """Return the context that the app's module sets at import. The caller must not change it.

    If a context has been changed in this process, only an import in a new process can tell the
    app's settings from the program's. An app that cannot be imported there keeps the context in
    which it was defined.
    """
    decimals = decimals_of(app)
    if decimals.known is None:
        imported = _import_afresh(app_path) if app_path and decimals.may_be_customised else None
        decimals.known = imported or decimals.at_definition
    return decimals.known


def _import_afresh(app_path: str) -> decimal.Context | None:
    child, answer = start_importer(
        __spec__.name, [app_path], import_path(), code_path(), output=subprocess.DEVNULL
    )
    with child, answer, suppress(RaytxError):
        try:
            poller = select.poll()
            poller.register(answer, select.POLLIN)
            if poller.poll(stretched(IMPORT_S_MAX) * 1_000) and (text := read_result(answer)):
                return context_with(json.loads(text))
        finally:
            child.kill()
    return None


if __name__ == "__main__":
    _context = decimals_of(load_app(sys.argv[1])).live
    Reporter(int(sys.argv[2])).result(json.dumps(settings_of(_context)))
