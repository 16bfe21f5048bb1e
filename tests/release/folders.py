"""The data of a release is in a folder named VERSION-COMMIT. Several releases had the version 0.1.0."""

from pathlib import Path

FOLDERS = {
    path.name.partition("-")[2]: path for path in sorted(Path(__file__).parent.glob("*.*.*-*"))
}
# The release whose names, commands, routes and envelopes are pinned.
PINNED = "1a25c19d"
