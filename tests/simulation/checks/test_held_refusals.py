"""The serial replay accepts E_HELD only for a key that the named flow has held."""

from unittest.mock import patch

from raytx.actors.runtime.locking.keys_used import KeysUsed
from simulation.planted import assert_found


def test_a_refusal_for_a_key_that_nobody_has_held_is_found() -> None:
    refuse = KeysUsed._refuse
    bug = patch.object(KeysUsed, "_refuse", lambda used, _key, *more: refuse(used, "free", *more))
    assert_found(bug, "never held that key", mix=0.0)
