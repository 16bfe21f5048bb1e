"""Names the sources of an app's stored values, and collects their JSON styles."""

from pydantic import BaseModel

from raytx.orchestrator.application.app import App
from raytx.orchestrator.definitions.flow import Flow
from raytx.orchestrator.definitions.saga import Saga
from raytx.orchestrator.values.json_styles import JsonStyles, style_of


def styles_of(app: App) -> JsonStyles:
    models = {
        result_source(service.name, name): operation.result
        for service in app.services
        for name, operation in getattr(service, "bound", {}).items()
    }
    for saga in app.flows:
        models[saga_source(saga.name, saga.version, "input")] = saga.input
        models[saga_source(saga.name, saga.version, "value")] = value_model(saga)
    return JsonStyles({source: style_of(model) for source, model in models.items()})


def result_source(service: str, operation: str) -> str:
    return f"{service}.{operation}"


def saga_source(saga: str, version: int, part: str) -> str:
    return f"{saga} {version} {part}"


def value_model(saga: Saga) -> type[BaseModel] | None:
    """Return the model of a flow's return value. A list, for example, is wrapped in one."""
    return saga.value_codec.model if isinstance(saga, Flow) and saga.value_codec else None
