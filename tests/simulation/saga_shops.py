"""Two variants of the shop with only their sagas, so that sagas meet locks and providers too."""

from raytx import App, Saga
from raytx.actors.shop import serializable
from simulation import shop_with_providers


def _only_sagas(app: App) -> App:
    return App(app.services, [flow for flow in app.flows if isinstance(flow, Saga)], app.opening)


isolated = _only_sagas(serializable.app)
with_providers = _only_sagas(shop_with_providers.strict_shop())
