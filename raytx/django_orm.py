"""Django's models in the handlers of a `SqlService`."""

from raytx.extras import from_extra

with from_extra("django", "raytx.django_orm"):
    from raytx.actors.runtime.databases.postgres.django_connection import django_on

__all__ = ["django_on"]
