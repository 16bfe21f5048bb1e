import pytest

from polling import async_until, until


async def test_a_wait_returns_the_first_value_that_fits():
    assert until(iter([0, None, 7]).__next__) == 7
    assert until(iter([[1], []]).__next__, []) == []
    assert await async_until(iter([0, 7, 8]).__next__, 8) == 8


async def test_a_wait_that_gives_up_shows_the_last_value():
    with pytest.raises(AssertionError, match=r"for \[\]; the last value was \['open'\]"):
        until(lambda: ["open"], [], timeout_s=0)
    with pytest.raises(AssertionError, match="for a true value; the last value was None"):
        await async_until(lambda: None, timeout_s=0)
