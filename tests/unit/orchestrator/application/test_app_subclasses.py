"""Subclasses of `App` from before editions may use `edition` and `allow` for their own purposes."""

from copy import copy
from dataclasses import dataclass, replace

import pytest

from raytx import App, DefiniteError
from raytx.doctor.edition import examine_edition
from raytx.orchestrator.application.app import rules_of
from raytx.testing import with_fakes


class Licensed:
    edition = "enterprise"

    def allow(self):
        return ("NL",)


class MixinFirst(Licensed, App):
    pass


class MixinLast(App, Licensed):
    pass


class WithProperties(App):
    edition = property(lambda _: "enterprise")
    allow = property(lambda _: ("NL",))


@dataclass(frozen=True)
class WithFields(App):
    edition: str = "enterprise"
    allow: tuple = ("NL",)


class SetBefore(App):
    def __init__(self, **arguments):
        object.__setattr__(self, "edition", "enterprise")
        object.__setattr__(self, "allow", ("NL",))
        super().__init__(**arguments)


class SetAfter(App):
    def __init__(self, **arguments):
        super().__init__(**arguments)
        object.__setattr__(self, "edition", "enterprise")
        object.__setattr__(self, "allow", ("NL",))


@pytest.mark.parametrize(
    "kind", [MixinFirst, MixinLast, WithProperties, WithFields, SetBefore, SetAfter]
)
def test_a_subclass_keeps_its_own_names_and_declares_no_edition(kind):
    original = kind(services=[], sagas=[])
    for app in (original, copy(original), with_fakes(original)):
        assert app.edition == "enterprise"
        assert (app.allow() if callable(app.allow) else app.allow) == ("NL",)
        assert rules_of(app) == rules_of(App([], []))
        assert examine_edition(app)


def test_replace_accepts_the_names_that_a_class_defines():
    assert replace(MixinFirst([], []), opening=()).edition == "enterprise"


def test_a_year_that_is_not_passed_declares_no_edition():
    class Conference(App):
        edition = 2027

    for app in (Conference([], []), with_fakes(Conference([], []))):
        assert app.edition == 2027
        assert rules_of(app) == rules_of(App([], []))


@pytest.mark.parametrize("kind", [MixinFirst, WithFields, type("Plain", (App,), {})])
def test_a_subclass_can_still_declare_an_edition(kind):
    declared = {"edition": 2027, "allow": ["outside_write"]}
    app = kind([], [], **declared)
    assert rules_of(app) == rules_of(with_fakes(app)) == rules_of(App([], [], **declared))
    for unknown in (2999, "2027"):
        with pytest.raises(DefiniteError, match="edition: this release"):
            kind([], [], edition=unknown)


def test_a_subclass_may_offer_its_services_as_attributes():
    class Registry(App):
        def __getattr__(self, name):
            return self.by_service[name]

    assert Registry([], []).edition is None
