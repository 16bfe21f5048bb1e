"""Reads the names of raytx's own modules in stored data, which names its app and its classes."""

OLD_NAMES = frozenset({"actors", "loadgen", "orchestrator"})
# The modules that earlier releases had directly in `actors/runtime/`, by their folder.
_RUNTIME_FOLDERS = {
    "handlers": "operation plain_handlers quarantine",
    "batches": "batch unsynced in_doubt erasure",
    "handler_state": "state quantities cache",
    "steps": "ledger locks",
    "stored_state": "store store_reader open_rows",
    "queries": "query query_server views settled_state",
    "migrations": "state_migrations migration_identity migrator held_values",
    "providers": "async_calls provider",
    "sql": "sql_runner",
    "databases.adapters": "sql_methods",
    "databases.postgres": "sqlalchemy_adapter",
    "under_test": "local blocked_connections virtual_time_loop fault_injection",
    "locking": "claims contests keys_used",
    "inquiries": "inquirer wounds",
}
# The modules of `orchestrator/application/` that earlier releases had in `orchestrator/runtime/`.
_APPLICATION = (
    "app app_decimals app_loop app_names app_styles cron input_shape participant schedule"
)
# Old module names without `raytx.`, and where each has moved; submodules move with their package.
MOVED = {
    "actors.bank_accounts": "actors.bank.accounts",
    "actors.fields": "actors.models",
    "actors.inventory": "actors.shop.inventory",
    "actors.ledger": "actors.runtime.steps.ledger",
    "actors.notification": "actors.shop.notification",
    "actors.operation": "actors.runtime.handlers.operation",
    "actors.orders": "actors.shop",
    "actors.payment": "actors.shop.payment",
    "actors.refusals": "actors.models",
    "actors.samples": "actors.shop.examples",
    "actors.shipping": "actors.shop.shipping",
    "actors.store": "actors.runtime.stored_state.store",
    "loadgen.result": "loadgen.results.schema",
    "orchestrator.audit": "admin.audit.auditor",
    "orchestrator.config": "orchestrator.definitions.settings",
    "orchestrator.deployment": "orchestrator.storage.data_directory",
    "orchestrator.drain": "deploy.drain",
    "orchestrator.log": "orchestrator.transaction_log",
    "orchestrator.log.finding": "orchestrator.transaction_log.queries",
    "orchestrator.metrics": "orchestrator.telemetry",
    "orchestrator.metrics.registry": "orchestrator.telemetry.metric_names",
    "orchestrator.operate": "admin",
    "orchestrator.operate.acts": "admin.operator",
    "orchestrator.outcome": "client.handle",
    "orchestrator.processes": "orchestrator.storage.processes",
    "orchestrator.protocol": "orchestrator.core",
    "orchestrator.saga": "orchestrator.definitions.saga",
    "orchestrator.testing.catalogue": "testing.simulation.failure_catalogue",
    "orchestrator.testing.disk.storage": "testing.disk.simulated_disk",
    "orchestrator.testing.simulation.options": "testing.simulation.fault_options",
    "orchestrator.testing.simulation.story": "testing.simulation.simulator",
    "orchestrator.testing.simulation.sweep": "testing.simulation.sweeps.crash_sweep",
    # These modules moved after commit 2762885.
    "actors.testing": "testing.benches",
    "loadgen.cli": "cli.main",
    "loadgen.load_command": "cli.load",
    "orchestrator.checkers": "checkers",
    "orchestrator.cli": "cli",
    "orchestrator.console": "console",
    "orchestrator.core.flow": "orchestrator.definitions.flow",
    "orchestrator.core.flow_control": "orchestrator.core.load.service_limits",
    "orchestrator.core.flow_progress": "orchestrator.core.flows.progress",
    "orchestrator.core.flow_run": "orchestrator.core.flows.run",
    "orchestrator.core.flow_stages": "orchestrator.core.flows.driver",
    "orchestrator.core.ids": "orchestrator.wire.ids",
    "orchestrator.core.messages": "orchestrator.wire.messages",
    "orchestrator.core.records": "orchestrator.wire.records",
    "orchestrator.core.retry": "orchestrator.retry",
    "orchestrator.core.saga": "orchestrator.definitions.saga",
    "orchestrator.core.settings": "orchestrator.definitions.settings",
    "orchestrator.core.signals": "orchestrator.core.flows.signals",
    "orchestrator.core.sleepers": "orchestrator.core.flows.sleepers",
    "orchestrator.core.trace_context": "orchestrator.wire.trace_context",
    "orchestrator.core.tx": "orchestrator.definitions.tx",
    "orchestrator.core.waiting": "orchestrator.core.state.not_yet",
    "orchestrator.doctor": "doctor",
    "orchestrator.serve": "serve",
    "orchestrator.testing": "testing",
    "orchestrator.transaction_log.typed_times": "admin.typed_times",
    # These modules moved after commit 9ee530c.
    "actors.runtime.serializable": "actors.runtime.locking.runner",
    "orchestrator.core.flows.stages": "orchestrator.core.flows.driver",
    # These modules moved after commit 2847c9d.
    # These modules moved after commit f4e22ed.
    "actors.runtime.databases.constraints": "lending.savepoints.constraints",
    "actors.runtime.databases.engine_links": "lending.engine_links",
    "actors.runtime.databases.escapes": "lending.escapes",
    "actors.runtime.databases.loan": "lending.loan",
    "actors.runtime.databases.session_state": "lending.settings.session_state",
    "actors.runtime.sql.sqlalchemy_connection": "lending.orms.sqlalchemy_connection",
    "orchestrator.admin": "admin",
    "orchestrator.client": "client",
    "orchestrator.core.executions": "orchestrator.core.locks.locking_steps",
    "orchestrator.core.lanes": "orchestrator.core.load.outlets",
    "orchestrator.core.trials": "orchestrator.core.recovery.quarantine",
    "orchestrator.deploy": "deploy",
    "orchestrator.storage.postgres.app_savepoints": "lending.savepoints.app_savepoints",
    "orchestrator.storage.postgres.link": "lending.link",
    "actors.runtime.stored_state.quantities": "actors.runtime.handler_state.quantities",
    "actors.runtime.databases.core": "actors.runtime.databases.protocol.core",
    # Ray has stored these names for a running deployment of 0.7.0, to restart its actors.
    "actors.runtime.databases.actor": "actors.runtime.database_actor",
    "actors.runtime.databases.worker_actor": "actors.runtime.worker_actor",
    # These modules moved after commit 407b5b58.
    "actors.example_support": "actors",
    # These modules moved after commit 417db3c4.
    **{
        f"actors.runtime.databases.{name}": f"actors.runtime.databases.postgres.{name}"
        for name in ("connection", "session")
    },
    **{
        f"orchestrator.runtime.{name}": f"orchestrator.application.{name}"
        for name in _APPLICATION.split()
    },
    **{
        f"actors.runtime.{name}": f"actors.runtime.{folder}.{name}"
        for folder, names in _RUNTIME_FOLDERS.items()
        for name in names.split()
    },
}
# Unlike the modules above, these have only ever been imported with the prefix `raytx.`.
_MOVED_IN_RAYTX = {
    "admin.settle": "deploy.databases.settle",
    "web": "web_safety",
    # Pickles of the results of `raytx.testing` have these names.
    "testing.simulation.clusters.scripted_cluster": "testing.simulation.sweeps.scripted_cluster",
    "testing.simulation.crash_sweep": "testing.simulation.sweeps.crash_sweep",
    "testing.simulation.exploration": "testing.simulation",
    "testing.simulation.exploration.situations": "testing.simulation.observers.situations",
    "testing.simulation.outside": "testing.outside",
}


def current_name(name: str) -> str:
    """Return the current name of a module.

    Args:
        name: an old name such as `actors.service`, or one that begins with `raytx.`.
    """
    parent = name.removeprefix("raytx.")
    rest = ""
    moved = MOVED | _MOVED_IN_RAYTX
    while parent not in moved and parent:
        parent, _, last = parent.rpartition(".")
        rest = f".{last}{rest}"
    return current_name(moved[parent] + rest) if parent else f"raytx{rest}"
