"""The whole table of the decision whether a round is synced."""

from functools import partial
from itertools import product

from raytx.actors.runtime.rounds.unsynced import ending_of

# may_skip, writes, promises, only_carries; "-" stands for both values.
TABLE = {
    "--1-": "COMMIT_SYNCED",
    "010-": "COMMIT_SYNCED",
    "110-": "COMMIT_UNSYNCED",
    "000-": "SYNC",
    "1000": "CONFIRM",
    "1001": "NOTHING",
}


def test_every_round_has_the_ending_of_exactly_one_row():
    for bits in product("01", repeat=4):
        (row,) = (
            one for one in TABLE if all(a in ("-", b) for a, b in zip(one, bits, strict=True))
        )
        may_skip, writes, promises, carries = (bit == "1" for bit in bits)
        found = ending_of(may_skip=may_skip, writes=writes, promises=promises, only_carries=carries)
        assert found.name == TABLE[row], bits


def test_commits_at_a_provider_start_without_the_store_unless_the_round_writes():
    ending = partial(ending_of, may_skip=False, only_carries=False, only_calls=True)
    assert ending(writes=False, promises=False).name == "NOTHING"
    assert ending(writes=True, promises=False).name == "COMMIT_SYNCED"
    assert ending(writes=False, promises=True).name == "COMMIT_SYNCED"
