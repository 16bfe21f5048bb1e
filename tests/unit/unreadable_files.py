"""Makes a file fail for a while, as on a network disk that has lost its connection."""

import errno
import os
from contextlib import contextmanager
from pathlib import Path

import pytest


@contextmanager
def unreadable(path, method):
    """Let one method of `Path` fail. The file also gets a new time, so that no cache hides it."""
    original = getattr(Path, method)

    def fail(other, *args, **options):
        if other == path:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return original(other, *args, **options)

    os.utime(path, (0, 0))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Path, method, fail)
        yield
