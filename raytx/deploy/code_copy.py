"""The immutable copy of an app's code that a deployment runs. It is kept in the data directory.

Every actor, including a restarted one, imports from the copy first (see `code_path`), whatever
happens to the original files. The copy contains the modules and packages that the app loads, except
those that are installed. It also contains any other modules that the copied code mentions. The rest
of the project is symlinked, so code that locates files through `__file__` still finds those files.
So are the private files inside packages, because the copy goes into backups and databases. A
process that imports from the copy cannot write there; see `write_guard`.

On a cluster, the copy is a whole folder, or is empty if the nodes have the code installed. Other
machines get the copy from the database.

A copy of a whole folder omits private files, virtual environments and data directories, so every
node needs the app's dependencies installed.

Copies are built and deleted out of sight of any tool that watches the project. A data directory is
often inside the project, where `uvicorn --reload` restarts the server whenever a .py file appears
or disappears. A watcher sees no file when a whole folder is moved in or out.

Files that others have written into a copy are kept when that copy is removed. They come from
subprocesses and compiled code, which `write_guard` cannot see, and from deployments that ran
without that guard.
"""

import fcntl
import gc
import hashlib
import importlib.util
import io
import os
import shutil
import sys
import tempfile
import zipfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

import msgspec

from raytx.app_code.django_setup import PYPROJECT, settings_named_in
from raytx.app_code.import_path import (
    CODE_FOLDER,
    CODE_MANIFEST,
    guard_copies,
    is_installed,
    join_paths,
    names_imported_by,
    split_paths,
)
from raytx.app_code.write_guard import own_writes
from raytx.application.app import App, load_app
from raytx.deploy.code_removal import DRAFT, remove_folder, remove_own_files, workshop_for
from raytx.deploy.databases.own_databases import password_warnings
from raytx.deploy.private_files import is_private
from raytx.deploy.processes.child_process import Reporter, read_result, start_importer
from raytx.errors import DefiniteError, ErrorCode, RaytxError, config_error
from raytx.storage.owner_lock import try_lock
from raytx.storage.place import Place, directory_errors, write_durably

# The size limit of one copy. Code is copied first, followed by data files, smallest first.
BYTES_MAX = 64 << 20
# A folder is symlinked instead of copied if it contains no code and has more than this many files.
DATA_FILES_MAX = 1_000
FOLDER = CODE_FOLDER
_CODE = (".py", ".so")
# Any of these entries marks the root folder of a project.
_PROJECT = ("pyproject.toml", "setup.py", "setup.cfg", ".git")
# How many parent folders are searched for the project's root.
_PROJECT_LEVELS = 3
_NOT_OURS = ("node_modules", "site-packages")
_OWN = "raytx"


class CopiedFile(msgspec.Struct, frozen=True):
    source: str
    sha256: str
    bytes: int
    modified_ns: int


class StepShape(msgspec.Struct, frozen=True):
    step: str
    service: str
    operation: str


class DeployedCode(msgspec.Struct, frozen=True):
    """The manifest of a copy of the code. The copy's folder is named after `digest`.

    `entries` (the import path) and the keys of `files` and `links` are paths inside the copy.
    `sagas` is keyed by `name version`. `working_dir` is the folder that was copied for a cluster.
    `search_path` is the import path on which the app was found, with its links unresolved.
    """

    digest: str
    entries: list[str]
    files: dict[str, CopiedFile]
    links: dict[str, str]
    sagas: dict[str, list[StepShape]]
    warnings: list[str] = []
    working_dir: str = ""
    search_path: list[str] = []

    @property
    def folders(self) -> list[str]:
        """The originals of `entries`."""
        found = (
            file.source.removesuffix(place.removeprefix(entry))
            for entry in self.entries
            for place, file in self.files.items()
            if place.startswith(f"{entry}/")
        )
        return list(dict.fromkeys(found))

    def describe(self) -> str:
        return f"release {self.digest} from {', '.join(self.folders) or 'installed packages'}"

    def changed(self) -> list[str]:
        """Return the original files that were changed or deleted since the deploy.

        If all original files are gone, nothing is returned, because the data directory must have
        come from another machine.
        """
        sources = [file.source for file in self.files.values()]
        if not any(map(os.path.exists, sources)):
            return []
        return [file.source for file in self.files.values() if _is_changed(file)]


def read_code(data_dir: Path, digest: str) -> DeployedCode | None:
    """Return the manifest of a copy in a data directory, or None if there is no such copy."""
    try:
        data = (data_dir / FOLDER / digest / CODE_MANIFEST).read_bytes()
        return msgspec.json.decode(data, type=DeployedCode)
    except OSError, msgspec.DecodeError:
        return None


def fetch_code(place: Place, digest: str) -> DeployedCode | None:
    """Like `read_code`, but first unpack the copy if it exists only in the database."""
    if not digest.isalnum():
        return None
    if read_code(place.path, digest) is None and (archive := place.code_archive(digest)):
        folder = place.path / FOLDER
        with directory_errors(place.path), zipfile.ZipFile(io.BytesIO(archive)) as packed:
            folder.mkdir(mode=0o700, exist_ok=True)
            with tempfile.TemporaryDirectory(prefix=DRAFT, dir=folder) as draft:
                for member in packed.infolist():
                    Path(packed.extract(member, draft)).chmod(member.external_attr >> 16 & 0o700)
                _link_to_originals(Path(draft))
                # Another process may have unpacked the copy first.
                with suppress(OSError):
                    Path(draft).rename(folder / digest)
    return read_code(place.path, digest)


def _link_to_originals(copy: Path) -> None:
    """Link what an archive lacks, if this machine has it too, as another replica does."""
    with suppress(OSError, msgspec.DecodeError):
        code = msgspec.json.decode((copy / CODE_MANIFEST).read_bytes(), type=DeployedCode)
        sources = {place: file.source for place, file in code.files.items()}
        for place, target in (code.links | sources).items():
            if not (copy / place).exists() and os.access(target, os.R_OK):
                _create_parents(copy / place)
                (copy / place).symlink_to(target)


def pack_code(data_dir: Path, code: DeployedCode) -> bytes:
    """Pack a copy for other machines."""
    archive = io.BytesIO()
    with zipfile.ZipFile(archive, "w", zipfile.ZIP_DEFLATED) as packed:
        for name in (CODE_MANIFEST, *code.files):
            path = data_dir / FOLDER / code.digest / name
            # An earlier release of raytx may have copied private files.
            if path.exists() and not is_private(path):
                packed.write(path, name)
    return archive.getvalue()


def duplicate_code(source_dir: Path, target_dir: Path, digest: str) -> None:
    """Put a copy into another data directory too, unless it is already there.

    Files that the app has written into the copy are included, if they can be read.
    """
    code = read_code(source_dir, digest)
    copy = source_dir / FOLDER / digest
    files = code.files if code else {}
    originals = {str(copy / place): file.source for place, file in files.items()}
    needed = {str(copy / CODE_MANIFEST), *originals}

    def copy_file(source: str, target: str) -> None:
        if source in originals and is_private(Path(source)):
            # An earlier release of raytx has copied this file.
            Path(target).symlink_to(originals[source])
        elif source in needed:
            shutil.copy2(source, target)
        elif Path(source).is_file():
            with suppress(FileNotFoundError, PermissionError):
                shutil.copy2(source, target)

    def closed_folders(folder: str, names: list[str]) -> list[str]:
        paths = (Path(folder, name) for name in names)
        folders = (path for path in paths if not path.is_symlink() and path.is_dir())
        return [path.name for path in folders if not os.access(path, os.R_OK | os.X_OK)]

    target = target_dir / FOLDER / digest
    if not target.exists():
        shutil.copytree(copy, target, symlinks=True, ignore=closed_folders, copy_function=copy_file)


def entries_of(data_dir: Path, code: DeployedCode) -> list[str]:
    return [str(data_dir / FOLDER / code.digest / entry) for entry in code.entries]


def add_deployed_code(directory: Place, app_path: str) -> str:
    """Put the deployed copy on the import path if the app's own files cannot be found.

    The files are missing after a restore on another machine, and on the nodes of a cluster. Returns
    the copy's digest, or "" if the copy was not added.
    """
    module = app_path.partition(":")[0].partition(".")[0]
    record = directory.record() if module and not _is_found(module) else None
    code = fetch_code(directory, record.code) if record else None
    if code is None:
        return ""
    entries = entries_of(directory.path, code)
    sys.path.extend(entries)
    guard_copies(entries)
    return code.digest


def prefer_deployed_code(place: Place, app_path: str = "") -> None:
    """Make this process import the app from the copy that runs, or that served last.

    Nothing changes if the process has already imported the app, or if `app_path` names the module
    of another app.
    """
    if (record := place.record()) is None:
        return
    served = record.definitions or record
    module = (app_path or record.app).partition(":")[0]
    if module != served.app.partition(":")[0] or module.partition(".")[0] in sys.modules:
        return
    if (code := fetch_code(place, served.code)) is None:
        return
    entries = entries_of(place.path, code)
    if not set(entries) <= set(sys.path):
        sys.path[:0] = entries
        guard_copies(entries)
        # The lock keeps the copy in place until this process exits.
        with suppress(OSError):
            try_lock(os.open(place.path / FOLDER / code.digest, os.O_RDONLY), fcntl.LOCK_SH)


def remove_other_code(data_dir: Path, *kept: str) -> None:
    """Remove the copies that no command uses, except for these digests.

    The caller holds the directory's lock.
    """
    for path in (data_dir / FOLDER).iterdir():
        if path.name not in kept and path.is_dir():
            with suppress(FileNotFoundError), ExitStack() as stack:
                folder = os.open(path, os.O_RDONLY)
                stack.callback(os.close, folder)
                if try_lock(folder):
                    remove_code(data_dir, path.name)


def remove_code(data_dir: Path, digest: str) -> None:
    """Remove a copy, and its bytecode if PYTHONPYCACHEPREFIX keeps that elsewhere.

    Files that raytx has not put there are kept.
    """
    path = (data_dir / FOLDER / digest).absolute()
    if digest.startswith(DRAFT):
        remove_folder(path)
    else:
        code = read_code(data_dir, digest)
        files = code.files if code else {}
        remove_own_files(path, {place: file.sha256 for place, file in files.items()})
    if sys.pycache_prefix:
        shutil.rmtree(Path(sys.pycache_prefix, *path.parts[1:]), ignore_errors=True)


@contextmanager
def using_code(data_dir: Path, digest: str) -> Iterator[None]:
    """Keep `remove_other_code` from removing a copy."""
    with ExitStack() as stack:
        with suppress(OSError):
            folder = os.open(data_dir / FOLDER / digest, os.O_RDONLY)
            stack.callback(os.close, folder)
            try_lock(folder, fcntl.LOCK_SH)
        yield


class CodeCopier:
    """Copies an app's code in a child process.

    The child imports the app in the same way as a new deployment would.
    """

    def __init__(
        self, data_dir: Path, app_path: str, entries: Sequence[str], working_dir: str | None = None
    ) -> None:
        entries = [working_dir] if working_dir else entries
        self._data_dir = data_dir
        # Resolve links once, so that the copy stays with one release when a link is switched.
        real = [*map(os.path.realpath, entries)]
        arguments = [str(data_dir), app_path, join_paths(dict.fromkeys(entries))]
        arguments += [] if working_dir is None else [working_dir and real[0]]
        self._process, self._answer = start_importer(__spec__.name, arguments, real)

    def wait(self) -> DeployedCode:
        """Return the manifest once the copy is complete, or raise the child's `DefiniteError`."""
        digest = read_result(self._answer)
        code = self._process.wait()
        if digest is None:
            raise config_error(
                f"app: the process that imports the app exited with code {code}: see above"
            )
        found = read_code(self._data_dir, digest)
        assert found is not None
        return found

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        self._answer.close()


def copy_code(
    data_dir: Path,
    app: App,
    working_dir: str | None = None,
    only: Mapping[Path, Path] | None = None,
    search_path: Sequence[str] = (),
) -> DeployedCode:
    """Copy the code of an app that this process has just imported.

    `only` limits the copy to these files, each given with its import path entry. Their neighbours
    are linked.

    On a cluster, the whole folder `working_dir` is copied instead. If `working_dir` is "", nothing
    is copied.

    Raises E_DATA_DIR if the copy cannot be written, and E_CONFIG if the folder is too large.
    """
    if only is not None:
        projects = _projects_with(data_dir.resolve(), only)
    elif working_dir is None:
        projects = _projects(data_dir.resolve(), sys.modules)
    else:
        projects = [_whole_folder(Path(working_dir), data_dir.resolve())] if working_dir else []
    folder = data_dir / FOLDER
    try:
        folder.mkdir(mode=0o700, exist_ok=True)
        code, contents = _read(projects, app, working_dir, search_path)
        with own_writes():
            _publish(folder / code.digest, code, contents)
    except OSError as error:
        raise DefiniteError(
            ErrorCode.DATA_DIR,
            f"data directory {data_dir}: the app's code cannot be copied there ({error})",
        ) from None
    return code


class _Content(NamedTuple):
    data: bytes
    mode: int


class _Project:
    """The files of one project that are to be copied or linked.

    `top` is the project's root folder, and `place` is the project's path inside the copy.
    """

    def __init__(self, top: Path, place: str, data_dir: Path) -> None:
        self.top = top
        self.place = place
        self._data_dir = data_dir
        self.entries: dict[Path, str] = {}
        self.copied: dict[Path, None] = {}
        self.folders: dict[Path, None] = {top: None}
        self.linked: list[Path] = []

    def inside(self, path: Path) -> str:
        return str(Path(self.place) / path.relative_to(self.top))

    def add(self, entry: Path, name: str) -> list[Path]:
        """Add a top-level module or package from an import path entry. Return its code files."""
        self.entries[entry] = self.inside(entry)
        self._open(entry)
        before = len(self.copied)
        package = entry / name
        if package.is_dir():
            self._take(package, whole=_is_package(package), seen=frozenset())
        else:
            self.copied |= dict.fromkeys(
                path for path in entry.glob(f"{name}.*") if path.suffix in _CODE
            )
        return [path for path in list(self.copied)[before:] if path.suffix == ".py"]

    def add_file(self, entry: Path, file: Path) -> None:
        self.entries[entry] = self.inside(entry)
        self._open(file.parent)
        self.copied[file] = None

    def finish(self) -> None:
        # The copy cannot be imported without this file, which a link would not preserve.
        if settings_named_in(self.top):
            self.copied[self.top / PYPROJECT] = None
        for folder in self.folders:
            for path in sorted(folder.iterdir()):
                if path not in self.copied and path not in self.folders and self._is_kept(path):
                    self.linked.append(path)

    def _open(self, folder: Path) -> None:
        while folder not in self.folders:
            self.folders[folder] = None
            folder = folder.parent

    def _take(self, folder: Path, *, whole: bool, seen: frozenset[Path]) -> None:
        """Copy a package with its data files, or only the code if the folder is not a package."""
        real = folder.resolve()
        paths = sorted(folder.iterdir())
        has_code = any(path.suffix in _CODE for path in paths)
        if real in seen or (len(paths) > DATA_FILES_MAX and not has_code):
            return
        self._open(folder)
        for path in paths:
            if path.is_dir():
                if not _is_foreign(path) and path.resolve() != self._data_dir:
                    self._take(path, whole=whole or _is_package(path), seen=seen | {real})
            elif (whole or path.suffix in _CODE) and _may_be_copied(path):
                self.copied[path] = None

    def _is_kept(self, path: Path) -> bool:
        return path.name != "__pycache__" and path.resolve() != self._data_dir


def _may_be_copied(path: Path) -> bool:
    return path.is_file() and os.access(path, os.R_OK) and not is_private(path)


def _is_package(folder: Path) -> bool:
    return (folder / "__init__.py").is_file()


def _is_foreign(folder: Path) -> bool:
    return (
        folder.name.startswith((".", "__pycache__"))
        or folder.name in _NOT_OURS
        or any(
            (folder / mark).exists() for mark in ("pyvenv.cfg", "created.json", "deployment.json")
        )
    )


def _publish(final: Path, code: DeployedCode, contents: Mapping[str, _Content]) -> None:
    """Write a copy and move it into place. An existing copy is replaced only if it is damaged."""
    if (there := read_code(final.parents[1], final.name)) is not None and _is_whole(final, there):
        # A program that runs from the copy itself does not know the original files.
        if code != there and not any(Path(folder).is_relative_to(final) for folder in code.folders):
            _relink(final, there, code)
        return
    with workshop_for(final.parent) as workshop:
        draft = workshop / "copy"
        for place, content in contents.items():
            _create_parents(draft / place)
            (draft / place).touch(content.mode, exist_ok=False)
            (draft / place).write_bytes(content.data)
        for place, target in code.links.items():
            _create_parents(draft / place)
            # Some file systems do not support links.
            with suppress(PermissionError):
                (draft / place).symlink_to(target)
        if final.exists():
            remove_own_files(final, {place: file.sha256 for place, file in code.files.items()})
        draft.replace(final)


def _relink(copy: Path, before: DeployedCode, code: DeployedCode) -> None:
    """Point a copy at the present neighbours of its code, which may now be in another folder."""
    for place, target in code.links.items() - before.links.items():
        # A link must not replace a file that the app has written there.
        if (copy / place).exists() and not (copy / place).is_symlink():
            continue
        with suppress(OSError):
            draft = copy / f"{DRAFT}{os.getpid()}"
            draft.symlink_to(target)
            draft.replace(copy / place)
    # The copy itself is complete, so a full disk must not keep it from starting.
    with suppress(DefiniteError):
        write_durably(copy / CODE_MANIFEST, code)


def _is_whole(copy: Path, code: DeployedCode) -> bool:
    return not any(
        _is_changed(msgspec.structs.replace(file, source=str(copy / place), modified_ns=0))
        for place, file in code.files.items()
    )


def _projects(data_dir: Path, modules: Mapping[str, ModuleType]) -> list[_Project]:
    """Find the app's modules.

    These are the loaded modules that are not installed, and any modules that their code mentions.
    """
    projects: dict[Path, _Project] = {}
    known = {name.partition(".")[0] for name in modules}
    waiting = list(dict.fromkeys(_loaded(modules)))
    found = set(waiting)
    while waiting:
        entry, name = waiting.pop()
        top = _top_of_project(entry)
        tree = projects.setdefault(top, _Project(top, f"{len(projects)}/{top.name}", data_dir))
        for file in tree.add(entry, name):
            entries = {entry for entry, _ in found}
            named = (_find_module(module, entries) for module in _names_in(file) - known)
            more = set(filter(None, named)) - found
            found |= more
            waiting += sorted(more)
    for tree in projects.values():
        tree.finish()
    return list(projects.values())


def _projects_with(data_dir: Path, files: Mapping[Path, Path]) -> list[_Project]:
    projects: dict[Path, _Project] = {}
    for file, entry in (map(_without_dots, pair) for pair in files.items()):
        top = _top_of_project(entry)
        tree = projects.setdefault(top, _Project(top, f"{len(projects)}/{top.name}", data_dir))
        tree.add_file(entry, file)
    for tree in projects.values():
        tree.finish()
    return list(projects.values())


def _without_dots(path: Path) -> Path:
    """Resolve a path up to its last `..`. Links after that may give a module its name."""
    upward = next((one for one in (path, *path.parents) if one.name == ".."), None)
    return upward.resolve() / path.relative_to(upward) if upward else path


def _whole_folder(top: Path, data_dir: Path) -> _Project:
    """Collect all files in a folder, except hidden files and folders that are not the app's.

    Hidden files are left out because they may contain passwords. Other private files are linked.
    """
    project = _Project(top, "app", data_dir)
    total = 0
    project.entries[top] = project.place
    for folder, folders, names in os.walk(top, followlinks=True):
        inner = (Path(folder, name) for name in sorted(folders))
        folders[:] = [path.name for path in inner if not _is_foreign(path) and path != data_dir]
        for path in (Path(folder, name) for name in sorted(names) if not name.startswith(".")):
            if path.is_file() and is_private(path):
                project.linked.append(path)
            elif path.is_file():
                total = total + path.stat().st_size
                project.copied[path] = None
        if total > BYTES_MAX:
            break
    if not 0 < total <= BYTES_MAX:
        what = f"more than {BYTES_MAX >> 20} MiB" if total else "no code"
        raise config_error(
            f"--working-dir: {top} has {what}: name a folder that contains only the app's code"
        )
    return project


def _loaded(modules: Mapping[str, ModuleType]) -> Iterator[tuple[Path, str]]:
    """Yield the path entry and name of each loaded top-level module that is not installed."""
    for key, module in list(modules.items()):
        is_own = getattr(module, "__name__", _OWN).partition(".")[0] == _OWN
        if "." in key or key == "__main__" or is_own:
            continue
        file = getattr(module, "__file__", None)
        for path in map(Path, list(getattr(module, "__path__", [])) or filter(None, [file])):
            is_named = path.exists() and path.name.partition(".")[0] == key
            if is_named and not is_installed(path.parent):
                yield _without_dots(path.parent), key


def _names_in(file: Path) -> set[str]:
    """Return the top-level names in a module's imports, and in strings such as "plugins.paper"."""
    names = names_imported_by(file, with_strings=True)
    tops = {name.partition(".")[0] for name in names}
    return {top for top in tops if top.isidentifier()}


def _find_module(name: str, entries: Iterable[Path]) -> tuple[Path, str] | None:
    for entry in sorted(entries):
        if (entry / f"{name}.py").is_file() or any((entry / name).glob("*.py")):
            return entry, name
    return None


def _top_of_project(entry: Path) -> Path:
    for folder in [entry, *entry.parents][:_PROJECT_LEVELS]:
        if any((folder / mark).exists() for mark in _PROJECT):
            return folder
    return entry


def _read(
    projects: Sequence[_Project], app: App, working_dir: str | None, search_path: Sequence[str]
) -> tuple[DeployedCode, dict[str, _Content]]:
    """Return the manifest of a copy, and the content of each of its files."""
    contents: dict[str, _Content] = {}
    sources = [(tree, path, path.stat().st_size) for tree in projects for path in tree.copied]
    sources.sort(key=lambda entry: (entry[1].suffix not in _CODE, entry[2]))
    files = dict[str, CopiedFile]()
    links = dict[str, str]()
    left_out = list[Path]()
    total = 0
    for tree, path, size in sources:
        total += size
        if total > BYTES_MAX:
            left_out.append(path)
            links[tree.inside(path)] = str(path)
        else:
            files[tree.inside(path)], contents[tree.inside(path)] = _read_file(path)
    links |= {tree.inside(path): str(path) for tree in projects for path in tree.linked}
    order = {str(Path(entry or ".").resolve()): number for number, entry in enumerate(sys.path)}
    entries = {entry: place for tree in projects for entry, place in tree.entries.items()}
    places = [
        entries[entry]
        for entry in sorted(entries, key=lambda entry: order.get(str(entry.resolve()), len(order)))
    ]
    code = DeployedCode(
        digest="",
        entries=places,
        files=files,
        links=links,
        sagas=_steps_of(app),
        warnings=_warnings(left_out)
        + password_warnings(app, {file.source: contents[at].data for at, file in files.items()}),
        working_dir=working_dir or "",
        search_path=[*search_path],
    )
    digest = hashlib.sha256(
        msgspec.json.encode([places, {place: file.sha256 for place, file in files.items()}])
    )
    if working_dir is not None:
        # Hash the flow definitions too, because code installed on the nodes can change while the
        # copied files stay the same.
        digest.update(msgspec.json.encode(code.sagas))
    code = msgspec.structs.replace(code, digest=digest.hexdigest()[:12])
    manifest = msgspec.json.format(msgspec.json.encode(code), indent=2) + b"\n"
    return code, contents | {CODE_MANIFEST: _Content(manifest, 0o600)}


def _warnings(left_out: Sequence[Path]) -> list[str]:
    if not left_out:
        return []
    text = (
        f"{len(left_out)} of the app's files, such as {left_out[-1]}, were not copied, because "
        f"the copy is limited to {BYTES_MAX >> 20} MiB. Actors read the originals, including any "
        "later changes. Keep large data outside of packages"
    )
    return [text]


def _read_file(source: Path) -> tuple[CopiedFile, _Content]:
    with source.open("rb") as file:
        found = os.fstat(file.fileno())
        data = file.read()
    copied = CopiedFile(str(source), hashlib.sha256(data).hexdigest(), len(data), found.st_mtime_ns)
    return copied, _Content(data, 0o700 if found.st_mode & 0o100 else 0o600)


def _create_parents(target: Path) -> None:
    missing = [folder for folder in target.parents if not folder.exists()]
    for folder in reversed(missing):
        folder.mkdir(mode=0o700)


def _is_found(module: str) -> bool:
    try:
        return importlib.util.find_spec(module) is not None
    except ValueError:
        # The module is already loaded, but has no information about its origin.
        return True


def _steps_of(app: App) -> dict[str, list[StepShape]]:
    return {
        f"{flow.name} {flow.version}": [
            StepShape(step.name, step.service, step.operation) for step in flow.steps
        ]
        for flow in app.flows
    }


def _is_changed(file: CopiedFile) -> bool:
    path = Path(file.source)
    try:
        now = path.stat()
        if (now.st_size, now.st_mtime_ns) == (file.bytes, file.modified_ns):
            return False
        return (
            now.st_size != file.bytes
            or hashlib.sha256(path.read_bytes()).hexdigest() != file.sha256
        )
    except OSError:
        return True


def _main(
    reporter: Reporter, data: str, app_path: str, search_path: str, working_dir: str | None = None
) -> None:
    try:
        app = load_app(app_path)
        entries = split_paths(search_path)
        reporter.result(copy_code(Path(data), app, working_dir, search_path=entries).digest)
    except RaytxError as error:
        reporter.error(error)


if __name__ == "__main__":
    # This short process would spend much of its time looking for cycles in syntax trees.
    gc.disable()
    gc.freeze()
    _main(Reporter(int(sys.argv[-1])), *sys.argv[1:-1])
