"""The guesses with which release 0.6.0 tells a lost write from a harmless request.

They run only for an app that neither refuses nor allows `dropped_write` or `idempotency_key`. Do
not extend them: those two hazards replace them with rules.
"""
