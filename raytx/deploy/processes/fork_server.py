"""The fork server of a raytx head: it imports Ray and raytx once, and forks every worker.

Imports account for four fifths of a worker's startup CPU time and most of its memory. A forked
worker inherits the imported modules and shares their memory with the other workers. The app is
imported only after the fork, by each worker, because the app may open connections or start threads
on import, and neither survives a fork.

`ray_worker` sends this server a request for each worker. If the server has exited or cannot fork,
workers start in the ordinary way.
"""

import gc
import json
import os
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from importlib import import_module
from pathlib import Path
from typing import Any

from raytx.deploy.processes import ray_worker
from raytx.patience import stretched

# Variables with these prefixes are read at process startup, so a worker that needs different values
# cannot be forked.
_READ_AT_START = ("PYTHON", "LD_", "MALLOC_")
# The job id of a worker that Ray starts before assigning it to a job. Ray reads this id and the
# raylet's pid only once, on import.
_NO_JOB = "ffffffff"
# The socket's backlog, which limits how many workers can be waiting to start.
_QUEUE = 128
# How long the rest of a request may take to arrive.
_REQUEST_S_MAX = 5.0


class ForkServer:
    """Runs the fork server, which exits with this process.

    Requests are queued until `start` is called.
    """

    def __init__(self, head_dir: Path) -> None:
        self._head_dir = head_dir
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(str(head_dir / ray_worker.FORK_SOCKET))
        self._listener.listen(_QUEUE)
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int | None:
        return None if self._process is None else self._process.pid

    def start(self, raylet: int, modules: Sequence[str]) -> None:
        """Start the fork server for the raylet with this pid.

        The server imports only those of the `modules` that belong to raytx.
        """
        own = [name for name in modules if name.partition(".")[0] == "raytx"]
        # Keep the log file in the head's directory, because a process counts as part of the head
        # only if it has a file open there.
        with self._listener, (self._head_dir / "fork_server.log").open("wb") as log:
            self._process = subprocess.Popen(  # noqa: S603 - this interpreter, this package
                [sys.executable, "-m", __name__, str(self._listener.fileno()), *own],
                env=os.environ | {"RAY_RAYLET_PID": str(raylet), "RAY_JOB_ID": _NO_JOB},
                pass_fds=[self._listener.fileno()],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                # Use a new session, so that Ctrl-C reaches only the process that runs the head.
                start_new_session=True,
            )

    def close(self) -> None:
        """Kill the server; the workers that it forked keep running."""
        self._listener.close()
        if self._process is not None:
            self._process.kill()
            self._process.communicate()


def main() -> None:
    """Fork workers until standard input is closed.

    This function also returns in every forked worker.
    """
    descriptor, *modules = sys.argv[1:]
    # Find the worker script before importing Ray, because Ray puts its own folders first on the
    # import path.
    worker = ray_worker.find_worker()
    import_module("ray._private.workers.default_worker")
    # Import this module in advance. Otherwise Ray would import it in each worker that gets an
    # actor, which would slow down restarts.
    import_module("pydantic.v1")
    for name in modules:
        import_module(name)
    # Set a process title now, because Ray can set a worker's title only if some title was set
    # before the environment changed. The titles show which workers are idle.
    import_module("ray._raylet").setproctitle("raytx fork_server")
    # Freeze the existing objects. Otherwise the garbage collector would write to them, and each
    # worker would get its own copy of the shared memory pages.
    gc.collect()
    gc.freeze()
    # Threads do not survive a fork, so give up if a thread was started during Python's startup.
    if len(os.listdir("/proc/self/task")) > 1:  # noqa: PTH208 - only their number is asked for
        return
    with socket.socket(fileno=int(descriptor)) as listener:
        is_worker = _fork_workers(listener)
    if is_worker:
        ray_worker.run_worker(worker)


def _fork_workers(listener: socket.socket) -> bool:
    """Fork a worker per request. Return True in workers, and False when the server must exit."""
    # Let the kernel reap workers that have exited.
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    # Avoid select(2), which cannot handle descriptors above 1,023. The listener keeps the
    # descriptor number that it had in the parent, and that number may be higher.
    poll = select.poll()
    for descriptor in (listener.fileno(), 0):
        poll.register(descriptor, select.POLLIN)
    while True:
        if 0 in dict(poll.poll()):
            return False
        connection, _ = listener.accept()
        with connection:
            if _is_fork(connection):
                return True


def _is_fork(connection: socket.socket) -> bool:
    """Fork the requested worker, and return True in the forked process.

    If forking fails, the requesting process becomes the worker itself.
    """
    connection.settimeout(stretched(_REQUEST_S_MAX))
    with ExitStack() as received, suppress(OSError, ValueError):
        _, files, _, _ = socket.recv_fds(connection, 1, 3)
        for file in files:
            received.callback(os.close, file)
        with connection.makefile("rb") as stream:
            request = json.loads(stream.read())
        if _fixed(request["environment"]) == _fixed(os.environ) and os.fork() == 0:
            _take_over(request, files, connection)
            return True
    return False


def _fixed(environment: Any) -> dict[str, str]:
    return {name: value for name, value in environment.items() if name.startswith(_READ_AT_START)}


def _take_over(request: Any, files: Sequence[int], connection: socket.socket) -> None:
    from ray._raylet import AuthenticationTokenLoader, Config  # type: ignore[attr-defined]  # noqa: PLC0415 - it takes a second, and `main` has imported it

    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    # Give the worker its own process group, because Ray sends signals to the whole group.
    os.setpgid(0, 0)
    sys.argv = request["arguments"]
    os.environ.clear()
    os.environ.update(request["environment"])
    # Ray has already read most environment variables on import, so make Ray read them again.
    Config.initialize("")
    AuthenticationTokenLoader.instance().reset_cache()
    try:
        for number, file in enumerate(files):
            os.dup2(file, number)
        os.chdir(request["folder"])
        ray_worker.OOM_SCORE.write_text(request["oom_score"])
        connection.sendall(b" ")
    except OSError:
        # The requester has stopped waiting and will become the worker itself.
        os._exit(1)


if __name__ == "__main__":
    main()
