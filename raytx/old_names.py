"""The import names of the first release: `orchestrator`, `actors` and `loadgen` without `raytx.`.

Programs and data directories use them. A module imported by its old name is the same object as the
module of raytx, so that classes and errors are the same under both names.
"""

from __future__ import annotations

import sys
from functools import cache
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Sequence
    from types import CodeType, ModuleType

OLD_NAMES = frozenset({"actors", "loadgen", "orchestrator"})
# The first release's modules that it documented, that defined a public name, or that made up an
# example app, and where they are now; their submodules moved with them
MOVED = {
    "actors.bank_accounts": "actors.bank.accounts",
    "actors.fields": "actors.models",
    "actors.inventory": "actors.shop.inventory",
    "actors.ledger": "actors.runtime.ledger",
    "actors.notification": "actors.shop.notification",
    "actors.operation": "actors.runtime.operation",
    "actors.orders": "actors.shop",
    "actors.payment": "actors.shop.payment",
    "actors.refusals": "actors.models",
    "actors.samples": "actors.shop.examples",
    "actors.shipping": "actors.shop.shipping",
    "actors.store": "actors.runtime.store",
    "loadgen.result": "loadgen.results.schema",
    "orchestrator.app": "old_app",
    "orchestrator.audit": "orchestrator.admin.audit",
    "orchestrator.config": "orchestrator.core.settings",
    "orchestrator.deployment": "orchestrator.storage.data_directory",
    "orchestrator.drain": "orchestrator.deploy.drain",
    "orchestrator.log": "orchestrator.transaction_log",
    "orchestrator.log.finding": "orchestrator.transaction_log.queries",
    "orchestrator.metrics": "orchestrator.telemetry",
    "orchestrator.metrics.registry": "orchestrator.telemetry.metric_names",
    "orchestrator.operate": "orchestrator.admin",
    "orchestrator.operate.acts": "orchestrator.admin.operator",
    "orchestrator.outcome": "orchestrator.client.handle",
    "orchestrator.processes": "orchestrator.storage.processes",
    "orchestrator.protocol": "orchestrator.core",
    "orchestrator.saga": "orchestrator.core.saga",
    "orchestrator.testing.catalogue": "orchestrator.testing.simulation.failure_catalogue",
    "orchestrator.testing.disk.storage": "orchestrator.testing.disk.simulated_disk",
    "orchestrator.testing.simulation.options": "orchestrator.testing.simulation.fault_options",
    "orchestrator.testing.simulation.story": "orchestrator.testing.simulation.simulator",
    "orchestrator.testing.simulation.sweep": "orchestrator.testing.simulation.crash_sweep",
}


def alias(name: str) -> None:
    """Make an old top-level name refer to its package in raytx.

    Args:
        name: one of `OLD_NAMES`; its module calls this while it is imported.
    """
    if not any(isinstance(finder, _OldNames) for finder in sys.meta_path):
        # Before the finder of files, which would load a second copy from the package's folder.
        sys.meta_path.insert(0, _OldNames())
    sys.modules[name] = import_module(f"raytx.{name}")


class _OldNames(MetaPathFinder):
    """Finds modules such as `actors.service`, once `alias` was called for the package."""

    def find_spec(
        self, fullname: str, _path: Sequence[str] | None, _target: ModuleType | None = None
    ) -> ModuleSpec | None:
        package, _, rest = _old_name(fullname).partition(".")
        if not rest or package not in OLD_NAMES or not _is_ours(package):
            return None
        found = find_spec(current_name(_old_name(fullname)))
        return (
            None
            if found is None
            else ModuleSpec(
                fullname,
                _SameModule(),
                origin=found.origin,
                is_package=found.submodule_search_locations is not None,
            )
        )


class _SameModule(Loader):
    """Returns the module of raytx instead of a new one."""

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = import_module(current_name(_old_name(spec.name)))
        self._own_spec = module.__spec__
        return module

    def exec_module(self, module: ModuleType) -> None:
        """Restore the module's own spec, which the import system has replaced."""
        module.__spec__ = self._own_spec

    def get_code(self, fullname: str) -> CodeType | None:
        """Return the code for `python -m` with an old name."""
        name = current_name(_old_name(fullname))
        loader: Any = getattr(find_spec(name), "loader", None)
        return None if loader is None else loader.get_code(name)


def current_name(name: str) -> str:
    """Return the current name of a module of the first release.

    Args:
        name: its old name, such as `actors.service`.
    """
    parent, rest = name, ""
    while parent not in MOVED and parent:
        parent, _, last = parent.rpartition(".")
        rest = f".{last}{rest}"
    return f"raytx.{MOVED[parent]}{rest}" if parent else f"raytx.{name}"


def _old_name(name: str) -> str:
    """Return the old name that an import means.

    `from actors import inventory` asks for `raytx.actors.inventory`, since Python appends the name
    to the package's own one.
    """
    return _in_current_packages().get(name, name)


@cache
def _in_current_packages() -> dict[str, str]:
    parts = (old.rpartition(".") for old in MOVED)
    return {f"{current_name(package)}.{last}": f"{package}.{last}" for package, _, last in parts}


def _is_ours(package: str) -> bool:
    module = sys.modules.get(package)
    return module is not None and module is sys.modules.get(f"raytx.{package}")
