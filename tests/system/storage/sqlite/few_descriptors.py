"""Opens a database with ever more free file descriptors, and prints how many it needs."""

import errno
import os
import resource
import sys
from contextlib import suppress
from pathlib import Path

from raytx.errors import DefiniteError
from raytx.storage.sqlite.database import OwnedDatabase


def opens(path: Path) -> bool:
    """Try to open it; the lock, mark, database or write-ahead log may lack a descriptor."""
    try:
        OwnedDatabase(path, "shop", "run").close()
    except DefiniteError as error:
        assert "nothing is lost" in error.message
        return False
    except OSError as error:
        assert error.errno == errno.EMFILE
        return False
    return True


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
    taken = []
    free = 0
    with suppress(OSError):
        while True:
            taken.append(os.open(os.devnull, os.O_RDONLY))
    while not opens(Path(sys.argv[1])):
        os.close(taken.pop())
        free += 1
    sys.stdout.write(str(free))
