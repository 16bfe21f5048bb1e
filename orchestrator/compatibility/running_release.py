"""Lets a running process of raytx 0.4.0 or older import a module that has moved since it started.

Such a process knows only the old names, and looks for their files in `orchestrator/deploy/`. The
files there are found by no other process, because `old_names` answers for that folder first.
"""

import runpy
import sys
from importlib import import_module
from pathlib import Path


def forward(name: str) -> None:
    """Make the old name of a module that is being imported refer to the installed module.

    The modules that the process has already loaded get their current names too. Otherwise the
    installed code would load second copies of their classes and variables.
    """
    # The module `raytx.old_names` of this process is the earlier release's.
    current_name = runpy.run_path(str(Path(__file__).parents[2] / "old_names.py"))["current_name"]
    for old, module in list(sys.modules.items()):
        # A loaded package still has its old folder, and `lending` was rewritten when it moved.
        if not old.startswith("raytx.orchestrator.") or old == name or hasattr(module, "__path__"):
            continue
        new = current_name(old)
        if not new.startswith("raytx.lending."):
            sys.modules.setdefault(new, module)
    sys.modules[name] = import_module(current_name(name))
