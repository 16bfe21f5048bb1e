"""What a service knows about its steps, without I/O: messages, ledger rows and locks."""
