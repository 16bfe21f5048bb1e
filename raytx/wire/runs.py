"""The ids of a deployment's runs, and the Ray namespaces that end with those ids.

Every start begins a run. A reload begins another run with new shards and services, but keeps the
transaction log of the start. Its id is therefore the start's id with a suffix, and so is its
namespace. These functions take either an id or a namespace.
"""


def of_start(run: str) -> str:
    """Return the run that the deployment started with, which has the log."""
    return run.partition(".")[0]


def of_reload(run: str, suffix: str) -> str:
    """Return a run that can replace this one."""
    return f"{of_start(run)}.{suffix}"


def is_reload(run: str) -> bool:
    return "." in run


def of_replica(run: str) -> str:
    """Mark a run as a replica's, all of whose actors wait until the record names that run."""
    return f"{run}_replica"


def is_replica(run: str) -> bool:
    return run.endswith("_replica")


def of_upgrade(run: str) -> str:
    """Mark a start on older data, whose other actors stand by until its log has converted it."""
    return f"{run}_upgrade"


def is_upgrade(run: str) -> bool:
    return run.endswith("_upgrade")


def of_fence(run: str) -> str:
    """Mark a run without actors, which opens the stores without converting them."""
    return f"{run}_fence"


def is_fence(run: str) -> bool:
    return run.endswith("_fence")
