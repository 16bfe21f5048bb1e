"""What a store remembers of the state migrations that it has had."""

import json
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

# The attribute that `backward_compatible` sets.
COMPATIBLE: Final = "_raytx_backward_compatible"


class Identity(NamedTuple):
    """A migration's name, and whether code without the migration can use the migrated state."""

    name: str
    is_compatible: bool = False


def name_of(migration: object) -> str:
    return getattr(getattr(migration, "func", migration), "__name__", type(migration).__name__)


def identities_of(migrations: Iterable[object]) -> list[Identity]:
    return [Identity(name_of(one), getattr(one, COMPATIBLE, None) is True) for one in migrations]


def encode_identities(identities: Sequence[Identity]) -> str:
    return json.dumps(identities)


def decode_identities(stored: str | None) -> list[Identity]:
    """Decode the meta value `STATE_MIGRATIONS`, which a store without migrations lacks.

    Older formats have only the name, or digests after it.
    """
    return [
        Identity(entry) if isinstance(entry, str) else Identity(entry[0], entry[-1] is True)
        for entry in json.loads(stored or "[]")
    ]
