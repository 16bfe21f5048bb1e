"""Flows that were written when nothing could catch the failure of a locking step."""

from contextlib import suppress

from unit.actors.scripted_services import Script

REFUSED = Script(lines=["need x"])
OTHER = Script(lines=["put b 1"])


async def bare_except(tx, _):
    try:  # noqa: SIM105 - the clause is the subject of the test
        await tx.step("left.run", REFUSED)
    except:  # noqa: E722
        pass


async def suppresses_everything(tx, _):
    with suppress(BaseException):
        await tx.gather(tx.step("left.run", REFUSED))


async def cleans_up(tx, _):
    try:
        await tx.step("left.run", REFUSED)
    finally:
        await tx.step("right.run", OTHER)


ALL = [bare_except, suppresses_everything, cleans_up]
