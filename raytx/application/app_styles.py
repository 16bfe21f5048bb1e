"""Names the sources of an app's stored values, and collects their JSON styles."""

from pydantic import BaseModel

from raytx.application.app import App
from raytx.definitions.definition import Definition
from raytx.definitions.flow import Flow
from raytx.values.json_styles import JsonStyles, style_of


def styles_of(app: App) -> JsonStyles:
    models = {
        result_source(service.name, name): operation.result
        for service in app.services
        for name, operation in getattr(service, "bound", {}).items()
    }
    for flow in app.flows:
        models[flow_source(flow.name, flow.version, "input")] = flow.input
        models[flow_source(flow.name, flow.version, "value")] = value_model(flow)
    return JsonStyles({source: style_of(model) for source, model in models.items()})


def result_source(service: str, operation: str) -> str:
    return f"{service}.{operation}"


def flow_source(flow: str, version: int, part: str) -> str:
    return f"{flow} {version} {part}"


def value_model(flow: Definition) -> type[BaseModel] | None:
    """Return the model of a flow's return value. A list, for example, is wrapped in one."""
    return flow.value_codec.model if isinstance(flow, Flow) and flow.value_codec else None
