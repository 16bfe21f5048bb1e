"""Finds the nodes of a Ray cluster that cannot run a deployment's actors, and says why."""

from __future__ import annotations

import socket
from typing import TYPE_CHECKING, Any

import ray

from raytx.orchestrator.errors import DefiniteError, ErrorCode, RaytxError
from raytx.orchestrator.runtime.app import load_app
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.user_code import describe_failure

if TYPE_CHECKING:
    from collections.abc import Mapping

# An entry of `ray.nodes()`
Node = dict[str, Any]


def nodes_with(*resources: str | None) -> list[Node]:
    """Return the living nodes that have one of these resources; every node has an unnamed one."""
    return [
        node
        for node in ray.nodes()
        if node["Alive"] and any(not one or one in node["Resources"] for one in resources)
    ]


def check_own_address(address: str) -> None:
    """Refuse a supervisor that no client could reach at the address of its node.

    Raises:
        DefiniteError: E_CONFIG.
    """
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as trial:
            trial.bind((address, 0))
    except OSError as error:
        raise DefiniteError(
            ErrorCode.CONFIG,
            f"--address: Ray counts this process to the node {address}, where it cannot listen "
            f"({error.strerror}): run it on a node, in a container that sees no other node's "
            "processes",
        ) from None


def problem_of_this_node(data: str, app_path: str, store_nodes: list[str]) -> str:
    """In a Ray task: return what an actor would lack here, with what to do; "" if nothing.

    Args:
        data: names the place.
        app_path: import path of the app; "" to leave the app out.
        store_nodes: ids of the nodes that may run the log and services.
    """
    try:
        services = load_app(app_path).services if app_path else ()
    except RaytxError as error:
        # The app's own code has raised
        if error.__cause__ is not None:
            return (
                f"cannot import the app ({error.message}): install its packages there, and set "
                "its variables in the environment of `ray start`"
            )
        return (
            f"lacks the app's code ({error.message}): install the app on every node, or give "
            "--working-dir"
        )
    if ray.get_runtime_context().get_node_id() not in store_nodes:
        return ""
    try:
        place_at(data).exists()
    except RaytxError as error:
        return (
            f"cannot use the database ({error.message}): a node takes the password from "
            "RAYTX_DATA, PGPASSWORD, ~/.pgpass or a service file of its own `ray start`"
        )
    try:
        for service in services:
            service.check_settings()
    except RaytxError as error:
        return f"lacks a setting in the environment of its `ray start` ({error.message})"
    return ""


def describe_problems(problems: Mapping[str, str]) -> str:
    """Name each problem once, with its nodes; "" if there is none.

    Args:
        problems: by the node's id; "" for a node without one.
    """
    addresses: dict[str, list[str]] = {}
    for node in ray.nodes():
        if problem := problems.get(node["NodeID"]):
            addresses.setdefault(problem, []).append(node["NodeManagerAddress"])
    return "; ".join(f"node {', '.join(sorted(some))} {text}" for text, some in addresses.items())


class ImportProbe:
    """An asynchronous Ray actor like the others, which does nothing but import the app."""

    async def problem(self, app_path: str) -> str:
        """Return why the import fails, with the app's line; "" if it succeeds."""
        try:
            load_app(app_path)
        except RaytxError as error:
            return error.message
        except BaseException as error:  # noqa: BLE001 - such as SystemExit, which would end the actor
            return f"app: {app_path!r} fails when it is imported: {describe_failure(error)}"
        return ""
