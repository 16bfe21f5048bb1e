"""Switches the faults of `raytx load --fault` in a deployment that the run has not started."""

import signal
import threading
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager

from raytx.definitions.settings import FaultSettings
from raytx.deploy.connection.attachment import Deployment
from raytx.deploy.connection.rehearsal import read_faults, switch_faults


@contextmanager
def borrowed_faults(deployment: Deployment, faults: Mapping[str, FaultSettings]) -> Iterator[None]:
    """Give services these faults for a block, and then the faults that they had before."""
    with ExitStack() as stack:
        if faults:
            _interrupt_on_stop_signals(stack)
        for service, wanted in faults.items():
            # Prepare the way back first, because an interrupted switch may have taken effect.
            stack.callback(switch_faults, deployment, service, read_faults(deployment, service))
            switch_faults(deployment, service, wanted)
        yield


def _interrupt_on_stop_signals(stack: ExitStack) -> None:
    """Unwind as after a Ctrl-C, unless the signal is ignored, as under `nohup`."""
    if threading.current_thread() is not threading.main_thread():
        return
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is not signal.SIG_IGN:
            stack.callback(signal.signal, number, signal.signal(number, signal.default_int_handler))
