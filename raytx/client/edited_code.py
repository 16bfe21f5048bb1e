"""Keeps a program that connects again after an edit from running old code unawares."""

import logging
import sys
from pathlib import Path

from raytx.deploy.code_copy import DeployedCode, read_code
from raytx.deploy.connection.attachment import Deployment
from raytx.deploy.reloads.reload import reload_code
from raytx.orchestrator.application.app import App
from raytx.orchestrator.storage.processes import ProcessId
from raytx.orchestrator.telemetry.event_log import tell_program
from raytx.orchestrator.values.shell_words import shell_word

# The app that this program last gave to each deployment that it has started on Ray, by supervisor.
_STARTED: dict[ProcessId, App] = {}
# The spec of each module that has run in this process, and the hash that its file had then.
# `importlib.reload` gives a module a new spec.
_IMPORTED: dict[Path, tuple[object, str]] = {}


def follow_edits(deployment: Deployment, *, may_deploy: bool) -> None:
    """Deploy an app that this program has started and since redefined, or warn of old code.

    Raises:
        DefiniteError: E_CONFIG if the deploy check refuses the new code.
    """
    record = deployment.record
    place = deployment.place
    if deployment.owned and not record.in_process:
        _STARTED[record.owner] = deployment.app
        return
    # A client's image may differ from that of the replicas, which no reload can change.
    if record.has_replicas:
        return
    code = read_code(place.path, record.code) if record.code else None
    if code is None:
        return
    edited = _not_reloaded(code) if deployment.owned else code.changed()
    if not edited:
        return
    is_redefined = _STARTED.get(record.owner, deployment.app) is not deployment.app
    if may_deploy and is_redefined and not record.is_without_ray:
        reload_code(place, warn=_warn)
        _STARTED[record.owner] = deployment.app
        return
    how = f"run `raytx reload --data {shell_word(place.data)}`"
    if record.in_one_process:
        how = "restart `raytx up --in-process`"
    elif record.in_process:
        how = (
            "restart the program that runs the deployment, or call importlib.reload there on each "
            "changed module and then on the app's module, and connect again"
        )
    _warn(
        f"the deployment on {place.data} runs older code than {', '.join(edited[:3])}. To run the "
        f"changed code, {how}"
    )


def _not_reloaded(code: DeployedCode) -> list[str]:
    """Return the files that have changed since an earlier deployment ran the very same modules."""
    hashes = {Path(file.source).resolve(): file.sha256 for file in code.files.values()}
    names = tuple({path.name for path in hashes})
    edited = []
    for module in list(sys.modules.values()):
        spec = getattr(module, "__dict__", {}).get("__spec__")
        origin = getattr(spec, "origin", None)
        if not isinstance(origin, str) or not origin.endswith(names):
            continue
        if (path := Path(origin).resolve()) not in hashes:
            continue
        if path not in _IMPORTED or _IMPORTED[path][0] is not spec:
            _IMPORTED[path] = spec, hashes[path]
        elif _IMPORTED[path][1] != hashes[path]:
            edited.append(origin)
    return edited


def _warn(text: str) -> None:
    tell_program(logging.WARNING, "%s", text)
