"""A user who has upgraded raytx, and still follows the manual of the previous release."""

import re
import shlex
from typing import override

from manual import block_with
from manual_reader import Reader
from programs.releases import MANUAL

# raytx may reword what its other commands print, so only their exit codes are compared.
_PRINTS_VALUES = ("python ", "raytx query ")


class User(Reader):
    def follow_block(self, fragment: str, replacements: dict[str, str] | None = None) -> None:
        """Follow the console block with a fragment, after replacing its addresses."""
        block = block_with(fragment, MANUAL.text)
        for shown, used in (replacements or {}).items():
            assert shown in block
            block = block.replace(shown, used)
        self.follow("console", block)

    @override
    def type(self, command: str, shown: str = "") -> None:
        command = re.sub(r"^pip .*? && | +# .*", "", command)
        if command.startswith("raytx new "):
            # The project is older than the upgrade, so the release itself creates it.
            release = f"PYTHONPATH={shlex.quote(str(MANUAL.root))}"
            assert MANUAL.version in self.shell.run(f"{release} raytx --version")
            command = f"{release} {command}"
        if command.startswith("raytx up --data "):
            self.shell.stop_later(command.split()[3])
        super().type(command, shown)

    @override
    def simulate(self, command: str, shown: str) -> str:
        """Run only the checks that no time limit cuts short, so that any machine gets as far."""
        return self.run(re.sub(r"--seconds \d+", "--seconds 1e-9", command), shown)

    @override
    def compare(self, command: str, printed: str, shown: str) -> None:
        if command.startswith(_PRINTS_VALUES):
            super().compare(command, printed, shown)
