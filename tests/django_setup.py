"""Django's settings for all tests, because a process can configure Django only once."""

import django
from django.conf import settings
from django.db import models


def set_up_django() -> None:
    if not settings.configured:
        database = {"ENGINE": "django.db.backends.postgresql", "NAME": "unknown"}
        settings.configure(
            DATABASES={alias: dict(database) for alias in ("default", "east", "west")},
            INSTALLED_APPS=["django.contrib.postgres"],
            TIME_ZONE=None,
            USE_TZ=True,
            LOGGING_CONFIG=None,
        )
        django.setup()


def model_of(table: str, **columns) -> type[models.Model]:
    set_up_django()
    meta = type("Meta", (), {"app_label": "test", "db_table": table})
    return type(table, (models.Model,), {"__module__": __name__, "Meta": meta, **columns})
