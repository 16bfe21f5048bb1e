"""The commit protocol: prepare the steps, decide once, then finish every step.

Start with `two_phase_commit`, which names the parts in the order in which a vote passes them.
"""
