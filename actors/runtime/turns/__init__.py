"""The queues of `Turns`, and the runner that passes a turn on."""
