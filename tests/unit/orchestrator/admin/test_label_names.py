"""The names of an app's labels are found without any stored transaction."""

from functools import partial

import pytest
from pydantic import BaseModel

from raytx import App, Flow, Tx
from raytx.orchestrator.admin.label_names import possible_names

NAME = "member"


class Visit(BaseModel):
    member: str | None = None

    def labels(self):
        return {"member": self.member}

    @property
    def tags(self):
        return {"member": self.member}


class Labeller:
    def __call__(self, visit):
        return {"member": visit.member}


async def enter(tx: Tx, visit: Visit) -> None: ...


def shared(visit, depth=1):
    return shared(visit, depth - 1) if depth else {"member": visit.member}


def named(name, visit):
    return {name: visit.member}


def labelled_by(*names):
    return lambda visit: {name: getattr(visit, name) for name in names}


def names_for(labels, example=None) -> set[str]:
    flow = Flow(name="enter", input=Visit, run=enter, services=[], labels=labels, example=example)
    return possible_names(App(services=[], sagas=[flow]))


FUNCTIONS = {
    "literal": lambda visit: {"member": visit.member, "site": "north"},
    "keywords": lambda visit: dict(member=visit.member),  # noqa: C408 - the case under test
    "branch": lambda visit: {"member": visit.member} if visit.member else {},
    "constant": lambda visit: {NAME: visit.member},
    "default": lambda visit, name="member": {name: visit.member},
    "recursive helper": lambda visit: shared(visit, 2),
    "closure": labelled_by("member"),
    "method": lambda visit: visit.labels() | {"site": "north"},
    "property": lambda visit: visit.tags,
    "partial": partial(named, "member"),
    "callable object": Labeller(),
}


@pytest.mark.parametrize("labels", FUNCTIONS.values(), ids=FUNCTIONS)
def test_a_name_is_found_in_the_code_of_the_function(labels) -> None:
    names = names_for(labels)
    assert "member" in names
    assert "membr" not in names


def test_a_computed_name_is_found_through_the_example() -> None:
    assert "member_id" in names_for(
        lambda visit: {f"{name}_id": value for name, value in visit}, example=lambda _: Visit()
    )


def test_an_example_that_fails_does_not_hide_the_other_names() -> None:
    assert "member" in names_for(shared, example=lambda number: 1 / number)


def test_a_variable_without_a_value_does_not_hide_the_other_names() -> None:
    def labels(visit):
        return {"member": visit.member or guest}

    assert "member" in names_for(labels)
    guest = "guest"


def test_an_app_without_labels_has_no_names() -> None:
    assert names_for(None) == set()
