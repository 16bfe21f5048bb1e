"""The manual's cards.py passes `raytx test`, and fails it with each common handler mistake."""

import asyncio
import sys
import types

import pytest
from typer.testing import CliRunner

from manual import EXAMPLES
from polling import WAIT_S
from raytx import Call
from raytx.cli.main import cli
from raytx.testing.simulation.processes.service import SimulatedService
from samples import sample

SOURCE = EXAMPLES["cards"]
VOID = "await self.provider.void(order=call.reference, idempotency_key=call.idempotency_key)"
CAPTURE = "await self.provider.capture(result.id, idempotency_key=call.idempotency_key)"
MISTAKES = {
    "no void": (VOID, "pass"),
    "no void without a result": (VOID, f"result and {VOID}"),
    "void of another order": (VOID, VOID.replace("call.reference", "call.idempotency_key")),
    "one key for all voids": (VOID, VOID.replace("call.idempotency_key", "call.reference")),
    "capture for a void": (VOID, f"{CAPTURE} if result else {VOID}"),
    "no capture": (CAPTURE, "pass"),
    "void for a capture": (CAPTURE, VOID),
    "one key for all orders": (
        "idempotency_key=call.idempotency_key,",
        'idempotency_key="charge",',
    ),
    "one key for all requests": ("call.idempotency_key", "call.reference"),
}


@pytest.fixture
def raytx_test(tmp_path, monkeypatch):
    def run(source, *options):
        (tmp_path / "guide_cards.py").write_text(source)
        monkeypatch.syspath_prepend(tmp_path)
        return CliRunner().invoke(cli, ["test", "guide_cards:charge", *options])

    yield run
    sys.modules.pop("guide_cards", None)


def test_the_example_passes(raytx_test):
    """test_apps_pass_raytx_test.py checks its contract, and runs a sample of its sweep."""
    options = sample(
        ["--only=simulator", "--seeds=8"], long=["--only=sweep,simulator", "--seeds=25"]
    )
    ended = raytx_test(SOURCE, *options, "--pairs=0")
    assert ended.exit_code == 0, ended.output


@pytest.mark.parametrize("confirms", [True, False])
def test_a_replaced_process_sends_no_prepare_after_a_rate_limit(raytx_test, monkeypatch, confirms):
    """The run without the confirmation shows that this seed still reaches the situation."""
    if not confirms:
        monkeypatch.setattr(SimulatedService, "_confirm", None)
        monkeypatch.setattr("raytx.testing.Simulator.shrink", lambda _, run: run)
    ended = raytx_test(SOURCE, "--only", "simulator", "--first-seed", "860", "--seeds", "1")
    assert ("cards sent its last void" not in ended.stdout) == confirms
    assert (ended.exit_code == 0) == confirms


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_bug_shows_in_the_providers_books(raytx_test, mistake, monkeypatch):
    # Shrinking takes hundreds of schedules, and has tests of its own.
    monkeypatch.setattr("raytx.testing.Simulator.shrink", lambda _, run: run)
    # One finding is enough, so the search need not go on to the end of a chunk.
    monkeypatch.setattr("raytx.testing.run_all.FAILURES_MAX", 1)
    monkeypatch.setattr("raytx.testing.run_all.CHUNK", 1)
    source = SOURCE.replace(*MISTAKES[mistake])
    assert source != SOURCE
    ended = raytx_test(source, "--only", "simulator")
    assert ended.exit_code == 1, ended.output
    assert "the provider of cards has 'auth-" in ended.stdout


def test_the_sweep_prints_the_command_that_repeats_a_failure(raytx_test):
    source = SOURCE.replace(*MISTAKES["no capture"])
    first = raytx_test(source, "--only", "sweep,simulator")
    _, options = first.stdout.split("replay: raytx test guide_cards:charge ")
    assert "guarantee H (nothing stays held) was broken" in first.stdout
    assert raytx_test(source, *options.split()).stdout == first.stdout


def test_a_client_attribute_may_change_if_that_is_declared(raytx_test, monkeypatch):
    monkeypatch.setattr("raytx.testing.contract.flows.HASH_SEEDS", ())
    source = SOURCE.replace(VOID, f"self.provider.last = call.reference; {VOID}")
    refused = raytx_test(source, "--only", "contract")
    assert refused.exit_code == 1
    assert "--ignore-attribute" in refused.stdout
    assert "request  None" not in refused.stdout
    assert raytx_test(source, "--only", "contract", "--ignore-attribute", "provider").exit_code == 0


class SlowProvider:
    """Applies each idempotency key once, and answers only when two calls are running."""

    def __init__(self):
        self.effects = {}
        self._both = asyncio.Barrier(2)

    async def _apply(self, effect, idempotency_key):
        await self._both.wait()
        self.effects.setdefault(idempotency_key, effect)

    async def authorize(self, card, amount_minor, order, idempotency_key):
        await self._apply("authorize", idempotency_key)
        return {"id": order, "approved": True}

    async def capture(self, authorization, idempotency_key):
        await self._apply("capture", idempotency_key)

    async def void(self, order, idempotency_key):
        await self._apply("void", idempotency_key)


@pytest.mark.parametrize(("finish", "effect"), [("commit", "capture"), ("rollback", "void")])
async def test_simultaneous_calls_with_one_key_take_effect_once(finish, effect):
    cards = types.ModuleType("guide_cards")
    provider = SlowProvider()
    exec(SOURCE, vars(cards))
    service = cards.Cards(provider)
    charge = cards.Charge(card="tok_1", amount_minor=5)

    async def twice(part, *arguments):
        handler = getattr(service, f"{part}_charge")
        calls = [Call("t-charge", f"t-charge-{part}", attempt, "t", "charge") for attempt in (1, 2)]
        async with asyncio.timeout(WAIT_S):
            return await asyncio.gather(*(handler(call, *arguments) for call in calls))

    first, second = await twice("prepare", charge)
    assert first == second
    # The rollback takes no request.
    await twice(finish, *([charge, first] if finish == "commit" else [first]))
    assert list(provider.effects.values()) == ["authorize", effect]
