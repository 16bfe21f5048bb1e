"""The definitions of an app's sagas, as a deployment stores them for the next deploy's check.

They are part of the deployment's record, so backups and copies have them. They are replaced by
the same write that publishes the gateway's address: no transaction begins before its definition
is stored, and a start that fails or crashes leaves the previous definitions in place.
"""

from __future__ import annotations

import hashlib
import inspect
import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, cast

from raytx.orchestrator.deploy.code_copy import fetch_code
from raytx.orchestrator.storage.place import Definitions, SagaDefinition, StepDefinition

if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import ModuleType

    from raytx.actors.runtime.operation import BoundService, Operation
    from raytx.orchestrator.core.saga import Saga, Step
    from raytx.orchestrator.runtime.app import App
    from raytx.orchestrator.storage.place import Place


def definitions_of(app: App, app_path: str, code: str) -> Definitions:
    """Describe an app that this process has imported; `code` names its copy, "" without one."""
    sagas = {version_key(saga.name, saga.version): _saga(app, saga) for saga in app.sagas}
    return Definitions(app_path, code, _source_digest(app, app_path), sagas)


def stored_definitions(place: Place) -> Definitions | None:
    """Return the definitions of the last deployment that served; None if they are unknown."""
    record = place.record()
    if record is None:
        return None
    if record.definitions is not None:
        return record.definitions
    # Earlier releases listed the steps beside their copy of the code. An empty copy is shared by
    # all installed apps, so its list may describe another one.
    code = fetch_code(place, record.code)
    if code is None or not code.files:
        return None
    sagas = {
        key: SagaDefinition({one.step: StepDefinition(one.service, one.operation) for one in steps})
        for key, steps in code.sagas.items()
    }
    return Definitions(record.app, record.code, None, sagas)


def is_unchanged(before: Definitions | None, new: Definitions | None) -> bool:
    """Return whether both are known, and come from the same code."""
    if before is None or new is None:
        return False
    if before.source is None:
        return (before.app, before.code) == (new.app, new.code)
    return before == new


def version_key(saga: str, version: int) -> str:
    """Return the key of a saga's version in `Definitions.sagas`."""
    return f"{saga} {version}"


def operation_of(app: App, step: Step) -> Operation:
    """Return the handlers and models that run a step."""
    return cast("BoundService", app.by_service[step.service]).bound[step.operation]


def _saga(app: App, saga: Saga) -> SagaDefinition:
    steps = {
        step.name: StepDefinition(
            step.service, step.operation, sorted(set(step.after)), _kind(app, step)
        )
        for step in saga.steps
    }
    return SagaDefinition(steps, saga.rollback_order.value)


def _kind(app: App, step: Step) -> str:
    """Each kind of handler finds a prepared step's holds in another place. These are stored."""
    if step.after_commit:
        return "after_commit"
    operation = operation_of(app, step)
    if operation.is_async:
        return "async def"
    kind = "def on SQL tables" if app.by_service[step.service].has_own_tables else "def"
    return kind if operation.ask is None else f"{kind} with ask"


def _source_digest(app: App, app_path: str) -> str:
    """Digest the packages that define an app: its copy leaves installed packages out."""
    parts = [
        sys.modules.get(app_path.partition(":")[0]),
        *map(type, app.services),
        *(saga.input for saga in app.sagas),
        *(step.request for saga in app.sagas for step in saga.steps),
    ]
    modules = {inspect.getmodule(part) for part in parts}
    packages = {_package_of(one) for one in modules if one and getattr(one, "__file__", None)}
    digests = sorted(digest for package in packages for digest in _file_digests(package))
    return hashlib.sha256(b"".join(digests)).hexdigest()[:16]


def _package_of(module: ModuleType) -> Path:
    """Return the folder of a module's top-level package, or its file if it is in none."""
    path = Path(str(module.__file__))
    for _ in range(module.__name__.count(".") + hasattr(module, "__path__")):
        if (path.parent / "__init__.py").is_file():
            path = path.parent
    return path


def _file_digests(path: Path) -> Iterator[bytes]:
    with suppress(OSError):
        if path.suffix == ".py":
            yield hashlib.sha256(path.read_bytes()).digest()
        elif (path / "__init__.py").is_file():
            for inner in path.iterdir():
                yield from _file_digests(inner)
