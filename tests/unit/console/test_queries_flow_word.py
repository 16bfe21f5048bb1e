"""The console's addresses take `flow` wherever they take `saga`."""

import pytest

from raytx import DefiniteError
from raytx.console.queries import action_filters_of, filters_of


@pytest.mark.parametrize("read", [filters_of, action_filters_of])
def test_either_word_filters_and_both_are_refused(read):
    assert read({"flow": "pay"}) == read({"saga": "pay"})
    with pytest.raises(DefiniteError, match="give the flow once"):
        read({"flow": "pay", "saga": "pay"})


def test_an_empty_flow_does_not_widen_an_action():
    with pytest.raises(DefiniteError, match="enter a value"):
        action_filters_of({"state": "open", "flow": ""})
