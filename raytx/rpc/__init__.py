"""How the processes of a deployment call each other.

Ray places, names, supervises and restarts the actors. A caller asks an actor through Ray for the
address at which it listens (`endpoint`). From then on calls go over a socket: a Unix socket within
a host, and TCP between hosts. Socket calls have the same semantics as Ray calls: they take and
return bytes, and after any failure the outcome is unknown.
"""
