"""Computing the partitions of a whole bundle gives the same result as doing so id by id."""

import pytest

from raytx.wire.ids import make_id, partitions_in

ID = make_id(0xABCDEF, 0xA7, 1, 1)


def test_every_partition_is_found():
    assert list(partitions_in([make_id(5, one, 9, 3) for one in range(256)])) == list(range(256))
    assert list(partitions_in([])) == []


@pytest.mark.parametrize("wrong", [[""], [ID.upper()], [f"  {ID[2:]}"], [ID[1:], f"{ID}0"]])
def test_an_invalid_id_has_no_partition(wrong):
    assert list(partitions_in([ID, *wrong])) == [0xA7] + [-1] * len(wrong)
