"""Imports the app in a new worker of a private head, before the worker gets an actor.

Ray imports this module at the only time when the worker runs Python in its main thread without an
event loop. The app must be imported under those conditions if it makes calls such as
`signal.signal`.
"""

import os
from contextlib import suppress

from raytx.application.app import load_app
from raytx.deploy.processes.ray_environment import PRELOADED_APP

# Ignore errors, because Ray would silently replace a worker whose import raised an exception here.
# The actor reports the error when it imports the app again.
with suppress(BaseException):
    load_app(os.environ[PRELOADED_APP])
