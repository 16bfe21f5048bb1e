"""The projects of `raytx new` as a release wrote them, each with the data that its `raytx dev` left.

From the folder `tests`, with a Python that has a release installed, this stores them in the folder of that release:

    PYTHONPATH=. python -m release.projects COMMIT

A sample has dumps in place of its private PostgreSQL server, and placeholders in place of the machine's paths.
"""

import json
import re
import signal
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from dev_terminal import RUNNING, dev_terminal
from integration.user_programs import run
from polling import WAIT_S
from raytx.cli.dev.private_server import PrivateServer, socket_folder, stop_server
from raytx.cli.new import installed_from
from raytx.testing.postgres_server import find_programs
from release.folders import FOLDERS
from release.packing import NOBODY
from signals import send_signal

KINDS = {"state": [], "postgres": ["--postgres"]}
RAYTX = ("-m", "raytx.cli.main")
DATA = "raytx-data"
# Each order's key, card and count of lamps, and how it ends.
ORDERS = [
    ("first", "visa", 3, "committed"),
    ("declined", "declined", 1, "aborted"),
    ("many", "visa", 101, "aborted"),
    ("second", "visa", 4, "committed"),
]
_PROJECT, _SOCKETS = "/srv/apps/shop", "/var/tmp/raytx-before"
_LEFT_OUT = ("__pycache__", "logs", "lock", "postgres")


@contextmanager
def unpacked(release: str, kind: str, to: Path) -> Iterator[Path]:
    """Yield the project's folder, as if the release had run there. `found.json` beside it has what the release listed."""
    with tarfile.open(_stored(release, kind)) as packed:
        packed.extraction_filter = getattr(tarfile, "data_filter", None)
        packed.extractall(to)
    project = (to / "shop").resolve()
    data = project / DATA
    _replace(data.glob("*.json"), {_PROJECT: str(project), _SOCKETS: str(socket_folder(data))})
    try:
        if dumps := sorted(to.glob("*.sql")):
            # Without its mark, the server is created anew.
            (data / "postgres.created").unlink()
            with _private_server(data) as server:
                for dump in dumps:
                    _run_program(
                        "psql", "--no-psqlrc", "--set=ON_ERROR_STOP=1", "--file", dump, server.url
                    )
        yield project
    finally:
        stop_server(data, deletes=True)


def buy(dev, key: str, card: str, count: int, state: str) -> None:
    dev.submit("buy", key, customer="ada", card=card, item={"sku": "lamp", "count": count})
    dev.expect(f"{state:<11}buy  {key}")


def listed(project: Path) -> dict:
    return json.loads("\n".join(run(project, *RAYTX, "list", "--json")))


def make(release: str, kind: str, scratch: Path) -> None:
    run(scratch, *RAYTX, "new", "shop", *KINDS[kind])
    project = scratch / "shop"
    data = project / DATA
    try:
        _develop(project)
        _dump_databases(project, scratch)
    finally:
        stop_server(data, deletes=True)
    (scratch / "found.json").write_text(json.dumps(listed(project)))
    _remove_machine(project)
    with tarfile.open(_stored(release, kind), "w:xz", preset=9) as packed:
        for path in sorted(scratch.iterdir()):
            packed.add(path, path.name, filter=_anonymous)


def _develop(project: Path) -> None:
    with dev_terminal(project) as dev:
        dev.expect(RUNNING)
        for order in ORDERS:
            buy(dev, *order)
        send_signal(dev.process.pid, signal.SIGINT, to_group=True)
        assert dev.process.wait(WAIT_S) == 0


def _dump_databases(project: Path, to: Path) -> None:
    for schema in project.glob("schema/*.sql"):
        with _private_server(project / DATA) as server:
            script = _run_program("pg_dump", "--create", "--no-owner", server.url_of(schema.stem))
        # Older versions of psql lack these commands.
        (to / schema.name).write_text(re.sub(r"(?m)^\\(un)?restrict .*\n", "", script))


def _remove_machine(project: Path) -> None:
    data = project / DATA
    path = data / "deployment.json"
    record = json.loads(path.read_text()) | {
        "owner": NOBODY,
        "host": "before",
        "app_path": [_PROJECT],
    }
    path.write_text(json.dumps(record, indent=2))
    _replace(data.glob("*.json"), {str(project): _PROJECT, str(socket_folder(data)): _SOCKETS})
    _replace([project / "pyproject.toml"], {installed_from(): "file:///srv/raytx"})


def _anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    if Path(member.name).name in _LEFT_OUT or member.name.endswith("-shm"):
        return None
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member


@contextmanager
def _private_server(data: Path) -> Iterator[PrivateServer]:
    server = PrivateServer(data)
    server.ensure_running()
    try:
        yield server
    finally:
        server.stop()


def _run_program(name: str, *arguments: object) -> str:
    return subprocess.check_output([find_programs() / name, *arguments], text=True, timeout=WAIT_S)


def _replace(files, texts: dict[str, str]) -> None:
    for file in files:
        for old, new in texts.items():
            file.write_text(file.read_text().replace(old, new))


def _stored(release: str, kind: str) -> Path:
    return FOLDERS[release] / f"{kind}_project.tar.xz"


if __name__ == "__main__":
    for one in KINDS:
        with tempfile.TemporaryDirectory() as directory:
            make(sys.argv[1], one, Path(directory).resolve())
