"""A temporary directory in memory, where a sync takes no time; for tests that need no disk."""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path

MEMORY = Path("/dev/shm")
# A container may have only 64 MiB of shared memory, and each database reserves 24 MiB.
FREE_BYTES_MIN = 1 << 28
# A smaller reservation for databases in memory. Otherwise the kernel would clear 24 MiB each time
# one is opened.
RESERVED_BYTES = 1 << 16


def memory_directory() -> tempfile.TemporaryDirectory[str]:
    """A temporary directory; in memory, if there is enough room."""
    has_room = MEMORY.is_dir() and shutil.disk_usage(MEMORY).free >= FREE_BYTES_MIN
    return tempfile.TemporaryDirectory(prefix="raytx-", dir=MEMORY if has_room else None)
