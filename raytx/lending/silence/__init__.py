"""Gives up database connections that stay open, but will never answer.

A proxy, or the kernel of a server that hangs, still answers TCP's keepalives, and a time limit
would also cut slow statements. So `watcher.py` asks about a quiet session on a new connection, and
`verdicts.py` interprets the answer. The watcher only shuts the socket down. The driver then reports
a lost connection, and its caller treats the outcome as unknown.
"""
