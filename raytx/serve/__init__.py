"""The HTTP API of a deployment, for a web server of your own or for Ray Serve."""

from raytx.serve.app import create_app, ray_serve_app
from raytx.serve.documents import error_response
from raytx.serve.tokens import Token

__all__ = ["Token", "create_app", "error_response", "ray_serve_app"]
