"""The HTTP API of a deployment, for a web server of your own or for Ray Serve."""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from raytx.extras import from_extra

if TYPE_CHECKING:
    from raytx.serve.app import create_app, ray_serve_app
    from raytx.serve.documents import error_response
    from raytx.serve.tokens import Token

__all__ = ["Token", "create_app", "error_response", "ray_serve_app"]
_MODULES = {
    "Token": "tokens",
    "create_app": "app",
    "error_response": "documents",
    "ray_serve_app": "app",
}


def __getattr__(name: str) -> Any:
    """Import on first use, because `error_response` needs only Starlette."""
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    with from_extra("serve", f"{__name__}.{name}"):
        return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)


def __dir__() -> list[str]:
    return [*globals(), *__all__]
