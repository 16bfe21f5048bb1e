"""The app of `raytx chaos --workload mixed`: the shop and the lists in one deployment."""

from raytx.actors.shop import flow
from raytx.checkers import list_append
from raytx.orchestrator.application.app import App


def _with_lists(shop: App) -> App:
    lists = list_append.app
    return App(
        services=[*shop.services, *lists.services],
        flows=[*shop.flows, *lists.flows],
        opening=shop.opening,
    )


app = _with_lists(flow.app)
serializable_app = _with_lists(flow.serializable_app)
