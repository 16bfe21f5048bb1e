"""Chooses the folder from which `raytx reload` reads the app.

A deployment remembers its folders as the user named them, so it follows a link such as `current`.
If the remembered folder is gone or has nothing new, another version of the app in the command's own
folder is what the user must mean. Once a reload has deployed the code from a new folder, the old
one can be deleted.
"""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from raytx.app_code.import_path import named_import_path, named_path
from raytx.deploy.code_copy import DeployedCode
from raytx.errors import config_error
from raytx.storage.place import DeploymentRecord


class AppFolder(NamedTuple):
    """Where to read an app.

    Attributes:
        path: the folder with the app's module; "" if the app is installed.
        entries: the import path, which includes `path`.
        is_inferred: whether the user has never named the folder, but ran the command in it.
        passed_over: the command's own folder, if it has a different version that is not read.
    """

    path: str
    entries: Sequence[str]
    is_inferred: bool = False
    passed_over: str = ""


def choose_folder(record: DeploymentRecord, code: DeployedCode | None, named: str) -> AppFolder:
    """Choose among the `named` folder, that of the deployed `code`, and the command's own.

    Raises E_CONFIG if the app's module is not there.
    """
    module = record.app.partition(":")[0]
    own = named_import_path()
    known = _remembered(record, code)
    was = _first_with(code.folders, module, code) if code else ""
    if named:
        inner = [
            entry for entry in own if Path(entry).resolve().is_relative_to(Path(named).resolve())
        ]
        found = _first_with([named_path(named), *inner], module)
        if was and not found:
            raise config_error(
                f"--working-dir: {named} has no module {module}: name the folder from which "
                f"{record.app} can be imported"
            )
        path = found or named_path(named)
        return AppFolder(path, _moved(known, was, path))
    before = _first_with(known, module)
    here = _first_with(own, module)
    if code is None:
        return AppFolder(before or here, [*known, *own])
    # The app's module is installed.
    if not was:
        return AppFolder(before or code.working_dir, known or own)
    # A shell that entered `current` stays in the old release's folder when the link is switched.
    is_left_behind = before == os.environ.get("PWD") and os.path.realpath(before) != before
    if before and (not here or is_left_behind or _have_same_files(code, was, before, here)):
        return AppFolder(before, known)
    if before and (os.path.realpath(before) != was or code.changed()):
        return AppFolder(before, known, passed_over=here)
    if not here:
        raise config_error(
            f"app: the code came from {was}, which does not exist on this machine or no longer has "
            f"the module {module}: run the command in the folder with the new code, or name that "
            "folder with --working-dir"
        )
    return AppFolder(here, _moved(known, was, here), is_inferred=True)


def refuse_other_app(folder: AppFolder, before: DeployedCode | None, new: DeployedCode) -> None:
    """Raise E_CONFIG if the command ran in another project whose module has the same name."""
    if not (folder.is_inferred and before and before.sagas):
        return
    had, has = ({key.rpartition(" ")[0] for key in code.sagas} for code in (before, new))
    if had.isdisjoint(has):
        raise config_error(
            f"app: the app in {folder.path} has none of the deployed flows, so it may belong to "
            "another project: name the folder to deploy with --working-dir"
        )


def switched_link(record: DeploymentRecord, code: DeployedCode) -> str:
    """Return the path through which `code` was deployed, if it now leads to another folder."""
    module = record.app.partition(":")[0]
    was = _first_with(code.folders, module, code)
    named = _first_with(_remembered(record, code), module)
    is_switched = was and named and os.path.realpath(named) not in (named, was)
    return named if is_switched else ""


def _remembered(record: DeploymentRecord, code: DeployedCode | None) -> list[str]:
    """Return the import path of the last deploy. Earlier releases did not store `search_path`."""
    if code is not None and code.working_dir:
        return code.search_path or [code.working_dir]
    if record.on_cluster and not record.has_replicas:
        return []
    return (code and code.search_path) or record.app_path


def _moved(entries: Sequence[str], was: str, now: str) -> list[str]:
    """Return the import path of an app that has moved. The other folders of its release follow."""
    old = Path(was)
    new = Path(now)
    # From `releases/1/src` to `releases/2/src`, the release's folder is the parent.
    while old.name and old.name == new.name:
        old = old.parent
        new = new.parent
    found = [now]
    for entry in entries:
        real = Path(entry).resolve()
        twin = new / real.relative_to(old) if real.is_relative_to(old) else None
        found.append(str(twin) if twin and twin.is_dir() else entry)
    return list(dict.fromkeys(found))


def _first_with(entries: Sequence[str], module: str, code: DeployedCode | None = None) -> str:
    """Return the first entry that has a module, or that had it when `code` was copied."""
    return next((entry for entry in entries if _has_module(entry, module, code)), "")


def _has_module(entry: str, module: str, code: DeployedCode | None = None) -> bool:
    base = Path(entry, *module.split("."))
    files = {f"{base}.py", f"{base}/__init__.py"}
    if code is None:
        return any(map(os.path.isfile, files))
    return any(file.source in files for file in code.files.values())


def _have_same_files(code: DeployedCode, was: str, one: str, other: str) -> bool:
    """Compare two folders by the files that were deployed from the folder `was`."""
    sources = (Path(file.source) for file in code.files.values())
    names = (path.relative_to(was) for path in sources if path.is_relative_to(was))
    return all(_content(Path(one, name)) == _content(Path(other, name)) for name in names)


def _content(file: Path) -> bytes | None:
    try:
        return file.read_bytes()
    except OSError:
        return None
