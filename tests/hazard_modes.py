"""The two ways in which an app can treat a hazard, and what its user must see in each."""

from enum import Enum, auto

from raytx.hazards.rules import HazardRules


class HazardMode(Enum):
    REFUSED = auto()
    ALLOWED = auto()

    def options(self, name: str) -> dict:
        """Return the arguments of `App`, for a name such as "east.stale_read"."""
        return {"allow": [name]} if self is HazardMode.ALLOWED else {}

    def rules(self, name: str) -> HazardRules:
        return HazardRules.of(self.options(name).get("allow", ()), owner=name.rpartition(".")[0])


def check_no_warning(name: str, warnings) -> None:
    """A hazard that is refused or allowed causes no warning."""
    assert not [text for text in warnings if f"[{name.rpartition('.')[2]}" in text], warnings


def check_refusal(name: str, message: str, *words: str) -> None:
    condition = "it has a fallback" if name.endswith("caught_mistake") else "this is intended"
    assert message.endswith(f'[if {condition}, add "{name}" to the App\'s `allow`]'), message
    assert message.count("`allow`]") == 1
    assert all(word in message for word in words), message
