"""A resolved parent and its children may expire before the subflow receives the rollback."""

from unittest.mock import AsyncMock, Mock

import pytest

from raytx.actors.runtime.subflows.operation import SHARD_CALLS, NoResultError, Tries
from raytx.errors import ErrorCode
from raytx.wire.messages import Command, Kind, OutcomeMessage, OutcomeStatus


async def stop_expired_try(*, resolved):
    expired = OutcomeMessage(0, "", OutcomeStatus.REJECTED, code=ErrorCode.KEY_SPENT)
    rollback = Command("parent", "step", Kind.ROLLBACK, 1, 1, "step", b"", resolved=resolved)
    with SHARD_CALLS.set(Mock(ask=AsyncMock(return_value=expired))):
        return await Tries(Mock(), rollback, is_undo=False).stop()


async def test_a_resolved_step_has_no_expired_try_to_stop() -> None:
    assert await stop_expired_try(resolved=True) is None


async def test_an_ordinary_rollback_does_not_take_an_expired_try_for_none() -> None:
    with pytest.raises(NoResultError):
        await stop_expired_try(resolved=False)
