"""The entry point of the `raytx` command."""

import gc
import sys

from raytx.cli.command_list import COMMANDS
from raytx.cli.commands import build_cli, import_command
from raytx.loadgen.workloads.apps import SHOP_APP

DEFAULT_APP = SHOP_APP

cli = build_cli(DEFAULT_APP)


def main() -> None:
    # Imports leave hardly any garbage. Searching them for it, meanwhile and at exit, would take a
    # third of a short command's time.
    gc.disable()
    if len(sys.argv) > 1 and sys.argv[1] in COMMANDS:
        import_command(sys.argv[1])
    gc.freeze()
    gc.enable()
    cli()


if __name__ == "__main__":
    main()
