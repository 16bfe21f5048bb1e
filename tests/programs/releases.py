"""The manual of the release whose users' programs must keep working, from the git history."""

import atexit
import shutil
import tempfile
from pathlib import Path

from manual import Manual
from release.upgrade_steps import upgraded_examples
from tests.earlier_releases import PREVIOUS, PREVIOUS_VERSION, source_of


class ReleasedManual(Manual):
    def __init__(self, folder: Path) -> None:
        super().__init__(source_of(PREVIOUS, folder))
        self.version = PREVIOUS_VERSION
        files = self.root.glob("docs/examples/*.py")
        self.examples |= {file.stem: file.read_text() for file in files}
        self.examples = upgraded_examples(self.examples)

    def page(self, path: str) -> str:
        return (self.root / "docs" / path).read_text()


_FOLDER = Path(tempfile.mkdtemp(prefix="raytx-releases-"))
atexit.register(shutil.rmtree, _FOLDER)
MANUAL = ReleasedManual(_FOLDER)
