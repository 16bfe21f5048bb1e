"""The accounts of a `BanksRig`, as Django sees them through the aliases "east" and "west"."""

from functools import cache

from django.db import connections, models

from django_setup import model_of


@cache
def account_model():
    return model_of(
        "accounts", id=models.IntegerField(primary_key=True), balance=models.IntegerField()
    )


def accounts(alias="east"):
    return account_model().objects.using(alias)


def use_in_django(rig, monkeypatch):
    account_model()
    for alias, url in zip(("east", "west"), rig.urls, strict=True):
        for name, value in rig.dialect.django_settings(url).items():
            monkeypatch.setitem(connections.settings[alias], name, value)
        # This thread's wrapper is of the class that an earlier test has configured.
        rig.callback(connections.__setitem__, alias, connections[alias])
        connections[alias] = connections.create_connection(alias)
