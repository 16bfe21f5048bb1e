"""Each release has a folder named VERSION-COMMIT. Four releases had the version 0.1.0."""

from pathlib import Path

FOLDERS = {path.name.partition("-")[2]: path for path in sorted(Path(__file__).parent.glob("*.*.*-*"))}
