"""Selects an example app from the workload and the options `--serializable` and `--flow`."""

from typing import Final

from raytx.orchestrator.errors import invalid_input

APPEND = "append"
MIXED = "mixed"
SHOP_APP: Final = "raytx.actors.shop:app"


def example_app(
    workload: str, chosen: str | None = None, *, serializable: bool = False, flow: bool = False
) -> str:
    """Return the import path of the `chosen` app, or else that of the workload's example app.

    Raises:
        DefiniteError: E_INVALID_INPUT if an option cannot apply to the app or the workload.
    """
    option = "--flow" if flow else ""
    if serializable:
        option = "--serializable"
    if option and ":" in workload:
        message = f"{option} applies to the shop and append workloads, not to {workload}: drop it"
        raise invalid_input(message)
    # Every app for the `append` workload includes the flow, so --flow only selects which
    # transactions to run.
    if chosen and (serializable or (flow and workload != APPEND)):
        message = f"{option} chooses an example app: drop it, or drop --app"
        raise invalid_input(message)
    if chosen:
        return chosen
    if workload == APPEND:
        return "raytx.checkers.list_append:app"
    if workload == MIXED or flow:
        module = "raytx.loadgen.chaos.mixed_app" if workload == MIXED else "raytx.actors.shop.flow"
        return f"{module}:{'serializable_app' if serializable else 'app'}"
    return "raytx.actors.shop.serializable:app" if serializable else SHOP_APP
