"""The commands of `raytx`, as `raytx --help` lists them without importing any."""

from typing import Final, NamedTuple


class Listed(NamedTuple):
    """A command, as MODULE:ATTRIBUTE below `raytx.cli`, and the first line of its help."""

    path: str
    summary: str


# The keys are the headings in the help.
PANELS: Final = {
    "Develop": {
        "new": Listed(
            "new:new", "Create a small project with an app and its tests. No file is overwritten."
        ),
        "dev": Listed(
            "dev.command:dev",
            "Run an app for development, with the console and the HTTP API; restart it on every "
            "save.",
        ),
    },
    "Run": {
        "up": Listed(
            "lifecycle:up", "Start a deployment, with its data in a directory or in PostgreSQL."
        ),
        "reload": Listed(
            "lifecycle:reload", "Deploy the app's current code, while the deployment keeps serving."
        ),
        "down": Listed(
            "lifecycle:down", "Stop the deployment on a data directory, and keep its data."
        ),
        "backup": Listed(
            "backup:backup",
            "Write a consistent copy of a running or stopped deployment to a directory.",
        ),
        "copy": Listed(
            "backup:copy", "Copy a stopped deployment from a directory into PostgreSQL, or back."
        ),
        "doctor": Listed(
            "doctor:doctor",
            "Check installation, disk, clock, limits, ports and Ray; exit 1 if a check fails.",
        ),
        "submit": Listed(
            "submit:submit",
            "Submit the transactions of a file and print their outcomes; exit 1 if any aborted.",
        ),
        "start": Listed(
            "start:start",
            "Store the transactions of a file, which then outlast outages; do not wait for "
            "outcomes.",
        ),
        "serve": Listed(
            "web:serve", "Accept transactions over HTTP; the page /docs describes the API."
        ),
    },
    "Inspect": {
        "status": Listed(
            "status:status",
            "Show the state of every actor and any problems; exit 3 if nothing is running.",
        ),
        "top": Listed(
            "top:top",
            "Show live rates, latencies and states until Ctrl-C; exit 3 if nothing is running.",
        ),
        "list": Listed(
            "transactions:list_transactions",
            "List transactions, newest first. The deployment need not be running.",
        ),
        "show": Listed(
            "show:show",
            "Show the timeline of one transaction, and the traceback if a service's code raised.",
        ),
        "holds": Listed(
            "holds:holds",
            "List the keys of a service that waiting flows hold. The deployment need not be "
            "running.",
        ),
        "watch": Listed(
            "watch:watch", "Follow transactions live. The deployment need not be running."
        ),
        "acts": Listed(
            "operate:acts",
            "List operator actions, newest first. The deployment need not be running.",
        ),
        "query": Listed("query:query", "Run a query at a service and print the answer."),
        "export": Listed(
            "export:export",
            "Write the state of each service to OUT/NAME.jsonl, all at one position of the log.",
        ),
        "changes": Listed(
            "changes:changes",
            "Print committed transactions in the log's order, as one JSON object per line.",
        ),
        "audit": Listed(
            "audit:audit",
            "Check every transaction against the log and all services; exit 1 if anything is "
            "wrong.",
        ),
        "reconcile": Listed(
            "reconcile:reconcile", "Lead the recovery after a restore or a failover."
        ),
        "metrics": Listed(
            "status:metrics",
            "Print every actor's metrics since it started; exit 3 if nothing is running.",
        ),
        "console": Listed(
            "web:console",
            "Inspect and manage transactions in a browser; read-only while the deployment is down.",
        ),
    },
    "Operate": {
        "signal": Listed("signal:signal", "Send an event to a flow, such as an approval."),
        "retry": Listed(
            "operate:retry", "Retry waiting and parked steps now instead of at their next attempt."
        ),
        "redrive": Listed(
            "redrive:redrive",
            "Run aborted transactions again under their keys; exit 1 if one is refused.",
        ),
        "cancel": Listed(
            "operate:cancel", "Abort undecided transactions; exit 1 if one has already committed."
        ),
        "resolve": Listed(
            "operate:resolve",
            "Mark a parked step as done after you have committed it or rolled it back by hand.",
        ),
        "settle": Listed(
            "settle:settle",
            "Finish the prepared transactions of each DatabaseService, and so free their rows.",
        ),
        "forget": Listed(
            "operate:forget",
            "Erase the personal content of ended transactions; exit 1 if a match is still open.",
        ),
        "pause": Listed(
            "operate:pause",
            "Reject new transactions of a flow, or those that need a service, until `raytx "
            "resume`.",
        ),
        "resume": Listed("operate:resume", "Resume a paused flow or service."),
        "pin": Listed(
            "operate:pin",
            "Send a flow's new transactions to an older version, until `raytx unpin`.",
        ),
        "unpin": Listed(
            "operate:unpin", "Send a flow's new transactions to its highest version again."
        ),
        "catch-up": Listed(
            "operate:catch_up",
            "Resume a schedule that raytx has stopped, or drop its missed ticks.",
        ),
    },
    "Test": {
        "test": Listed(
            "project_testing:prove_project",
            "Test a flow under crashes and lost, repeated and late messages; exit 0 if no check "
            "fails.",
        ),
        "chaos": Listed(
            "chaos:ChaosCommand",
            "Inject faults under load and verify that the deployment recovers; exit 0 if all "
            "checks pass.",
        ),
        "demo": Listed(
            "demo:demo",
            "Place a shop's orders, kill a shard midway, recover and audit; exit 0 if all checks "
            "pass.",
        ),
        "load": Listed(
            "load:load_cli", "Place orders under load, audit the stores, check the history."
        ),
    },
}
COMMANDS: Final = {name: one for panel in PANELS.values() for name, one in panel.items()}
