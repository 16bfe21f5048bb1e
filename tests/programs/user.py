"""A user who has upgraded raytx, and still follows the manual of an earlier release."""

import re
import shlex
from pathlib import Path

from manual import block_with
from manual_reader import Reader
from manual_shell import Shell

# raytx may reword what its other commands print, so only their exit codes are compared.
_PRINTS_VALUES = ("python ", "raytx query ")


class User(Reader):
    def __init__(self, manual, shell: Shell, folder: Path) -> None:
        super().__init__(shell, folder)
        self.manual = manual

    def follow_block(self, fragment: str, replacements: dict[str, str] | None = None) -> None:
        """Follow the console block with a fragment, after replacing its addresses."""
        block = block_with(fragment, self.manual.text)
        for shown, used in (replacements or {}).items():
            assert shown in block
            block = block.replace(shown, used)
        self.follow("console", block)

    def type(self, command: str, shown: str = "") -> None:
        command = re.sub(r"^pip .*? && | +# .*", "", command)
        if command.startswith("raytx new "):
            # The project is older than the upgrade, so the release itself creates it.
            release = f"PYTHONPATH={shlex.quote(str(self.manual.root))}"
            assert self.manual.version in self.shell.run(f"{release} raytx --version")
            command = f"{release} {command}"
        if command.startswith("raytx up --data "):
            self.shell.stop_later(command.split()[3])
        super().type(command, shown)

    def simulate(self, command: str, shown: str) -> str:
        """Run only the checks that no time limit cuts short, so that any machine gets as far."""
        return self.run(re.sub(r"--seconds \d+", "--seconds 1e-9", command), shown)

    def compare(self, command: str, printed: str, shown: str) -> None:
        if command.startswith(_PRINTS_VALUES):
            super().compare(command, printed, shown)
