"""How a client reaches a running deployment; begin with `attachment`."""
