"""A middleware that lets an existing web service take part in raytx's flows."""

from .callbacks import after_commit
from .join import Join

__all__ = ["Join", "after_commit"]
