"""An earlier release's pickle of a public class can be read, printed and pickled again."""

import copyreg
import json
import pickle
from dataclasses import MISSING, dataclass, field, fields, is_dataclass
from importlib import import_module

import pytest

from raytx import App, Event, Outcome, OutcomeKind, Saga, Settings, Step
from raytx.orchestrator.values.older_pickles import loads_older_pickles
from release.public_names import DOCUMENTED, stored


def unpickled(cls, state):
    class Older:
        def __reduce__(self):
            return copyreg._reconstructor, (cls, object, None), state

    return pickle.loads(pickle.dumps(Older()))


def classes_that_gained_fields():
    found = set()
    for release in DOCUMENTED:
        for path, then in json.loads(stored(release).read_text(encoding="utf-8")).items():
            module, name = path.split(":")
            cls = getattr(import_module(module), name)
            # An app and its sagas are code, and an app is pickled as its name.
            if "members" not in then or not is_dataclass(cls) or issubclass(cls, App | Saga):
                continue
            added = [one for one in fields(cls) if one.name not in then["members"]]
            found.update((cls, one.name) for one in added if not one.name.startswith("_"))
    return found


def test_every_field_that_a_public_dataclass_has_gained_gets_its_default():
    gained = classes_that_gained_fields()
    assert (Outcome, "not_found") in gained
    for cls, name in gained:
        if cls in (Event, Step):
            continue
        names = [one.name for one in fields(cls)]
        added = fields(cls)[names.index(name)]
        older = dict.fromkeys(names[: names.index(name)])
        if "__slots__" in vars(cls):
            older = [*older.values()] if cls.__dataclass_params__.frozen else (None, older)
        default = added.default if added.default_factory is MISSING else added.default_factory()
        assert getattr(unpickled(cls, older), name, "no value") == default, (cls, name)


def test_an_outcome_of_0_8_0_can_be_printed_and_pickled_again():
    outcome = Outcome("t1", "k1", OutcomeKind.COMMITTED)
    older = unpickled(Outcome, outcome.__getstate__()[:15])
    assert repr(older) == repr(outcome)
    assert pickle.loads(pickle.dumps(older)) == outcome


def test_derived_fields_are_derived_again():
    event = Event("paid", Settings)
    assert unpickled(Event, event.__getstate__()[:2]).body_model is event.body_model
    step = Step(name="pay", service="cards", request=str, after_commit=True)
    assert unpickled(Step, step.__getstate__()[:9]).is_performed


def test_settings_get_the_defaults_of_later_settings():
    state = Settings(shards=3).__getstate__()
    older = unpickled(Settings, state | {"__dict__": {"shards": 3}})
    assert older == Settings(shards=3)


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("crash_sweep", "SweepReport"),
        ("exploration.schedule", "Run"),
        ("exploration.situations", "Reached"),
        ("exploration.situations", "Situation"),
    ],
)
def test_a_class_is_found_under_the_module_that_0_8_0_has_pickled(module, name):
    assert pickle.loads(f"craytx.testing.simulation.{module}\n{name}\n.".encode()).__name__ == name


@loads_older_pickles
@dataclass(slots=True)
class Basket:
    owner: str
    items: list = field(default_factory=list)


@pytest.mark.parametrize("basket", [Basket("ann"), Basket("bob", ["tea"])])
def test_a_present_pickle_is_unchanged(basket):
    assert pickle.loads(pickle.dumps(basket)) == basket
