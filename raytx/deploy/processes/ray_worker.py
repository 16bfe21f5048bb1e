"""Starts a worker of a raytx head: Ray runs this file for every worker (`worker_path`).

This script asks the head's fork server for a process that has already imported everything (see
`fork_server`). If there is no answer, this process becomes the worker, as it would with Ray's own
script.

Every Ray process that opens a session makes the session's directories world-writable (0777), so
that users can share a cluster. A raytx worker keeps those directories private. This file imports
nothing from raytx, because raytx is not yet on the worker's import path.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

# The prefix of the name of a head's directory.
HEAD_PREFIX = "raytx-"
# The name of the fork server's socket in a head's directory.
FORK_SOCKET = "fork"
# How long a worker waits for the fork server, which may still be importing. On a busy machine,
# giving up sooner would only make every worker repeat those imports.
FORK_S_MAX = 300.0
# Ray sets this score so that the kernel kills workers first when memory runs out.
OOM_SCORE = Path("/proc/self/oom_score_adj")
_TEMP_DIR = "--temp-dir="


def keep_heads_private() -> None:
    """Make Ray in this process create the directories of raytx heads with mode 0700."""
    import ray._common.utils as shared  # noqa: PLC0415 - sys.path is put in order before it

    make_shared = shared.try_make_directory_shared
    if make_shared.__module__ == __name__:
        return

    def make_private_or_shared(directory: str) -> None:
        if f"/{HEAD_PREFIX}" in os.fspath(directory):
            Path(directory).chmod(0o700)
        else:
            make_shared(directory)

    shared.try_make_directory_shared = make_private_or_shared


def find_worker() -> Path:
    """Return Ray's worker script, and put the script's folder first on the import path.

    Python would do the same if it had started that script directly.

    Without this change, the import path would start with another file's folder or with the working
    directory. Modules in those folders could shadow the app's modules.
    """
    from importlib.util import find_spec  # noqa: PLC0415 - not needed if the worker is forked

    del sys.path[0]
    ray = find_spec("ray")
    assert ray is not None
    assert ray.origin is not None
    worker = Path(ray.origin).parent / "_private" / "workers" / "default_worker.py"
    sys.path.insert(0, str(worker.parent))
    return worker


def run_worker(worker: Path) -> None:
    import runpy  # noqa: PLC0415 - as above

    keep_heads_private()
    runpy.run_path(str(worker), run_name="__main__")


def _is_forked() -> bool:
    """Ask the fork server to start this worker, and return whether the server did so."""
    import json  # noqa: PLC0415 - other processes import this file for its names
    import socket  # noqa: PLC0415

    head = next((argument for argument in sys.argv if argument.startswith(_TEMP_DIR)), "")
    try:
        request = {
            "arguments": sys.argv,
            "environment": dict(os.environ),
            "folder": str(Path.cwd()),
            "oom_score": OOM_SCORE.read_text(),
        }
        with socket.socket(socket.AF_UNIX) as server:
            server.settimeout(FORK_S_MAX)
            server.connect(f"{head.removeprefix(_TEMP_DIR)}/{FORK_SOCKET}")
            # The forked worker takes over this process's standard input, output and error.
            socket.send_fds(server, [b" "], [0, 1, 2])
            server.sendall(json.dumps(request).encode())
            server.shutdown(socket.SHUT_WR)
            return server.recv(1) != b""
    except OSError:
        return False


if __name__ == "__main__":
    try:
        Path.cwd()
    except FileNotFoundError:
        # The release's folder in which the head started is gone; see `leave_deleted_folder`.
        _named = os.environ.get("PWD", "/")
        os.chdir(_named if Path(_named).is_dir() else "/")
    if not _is_forked():
        run_worker(find_worker())
