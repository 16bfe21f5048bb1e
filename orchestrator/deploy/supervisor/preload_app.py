"""Imports the app in a new worker of a private head: Ray imports this module before any actor.

Only now does the worker run Python in its main thread without an event loop, which the app needs
for calls such as `signal.signal`.
"""

import os
from contextlib import suppress

from raytx.orchestrator.deploy.supervisor.ray_environment import PRELOADED_APP
from raytx.orchestrator.runtime.app import load_app

# Ray would replace a worker that raises here without reporting it. The actor reports the error
# when it imports the app again.
with suppress(BaseException):
    load_app(os.environ[PRELOADED_APP])
