"""The requests and refusal codes of the example shop."""

from raytx.actors.example_support.models import *  # noqa: F403
