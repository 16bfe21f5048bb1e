"""Saves the logs of a private Ray head that has failed, and finds the cause in them."""

import re
import shutil
from contextlib import suppress
from pathlib import Path

# The files that may explain a failure. An agent comes first, because its exit ends the raylet.
_LOGS = ("dashboard_agent.*", "runtime_env_agent.*", "raylet.*", "gcs_server.*")
# Python's exceptions, and the fatal errors and other errors of Ray's C++ servers.
_CAUSES = (
    r"^[\w.]+(?:Error|Exception): .+",
    r"^\[[^]]* C [^]]*\] (.+)",
    r"^\[[^]]* E [^]]*\] (.+)",
)
_CAUSE_CHARS_MAX = 300


def keep_logs(temp_dir: Path, data_dir: Path) -> str:
    """Copy the logs to `logs/ray`, and return the cause and that folder for an error message."""
    logs, folder = session_of(temp_dir) / "logs", data_dir / "logs" / "ray"
    if logs.is_dir():
        with suppress(OSError):
            shutil.rmtree(folder, ignore_errors=True)
            folder.parent.mkdir(mode=0o700, exist_ok=True)
            shutil.copytree(logs, folder)
            return f"{_cause(folder)}; Ray's logs are in {folder}"
    return ""


def session_of(temp_dir: Path) -> Path:
    """Return the directory with a private head's sockets and logs, which may have been deleted.

    The link `session_latest` is unreliable, because each worker replaces it when it starts.
    """
    return next(temp_dir.glob("session_[0-9]*"), temp_dir / "session_latest")


def _cause(logs: Path) -> str:
    files = [path for pattern in _LOGS for path in sorted(logs.glob(pattern))]
    for pattern in _CAUSES:
        for path in files:
            if found := re.findall(pattern, path.read_text(errors="replace"), re.MULTILINE):
                return f" ({path.name}: {found[0][:_CAUSE_CHARS_MAX]})"
    return ""
