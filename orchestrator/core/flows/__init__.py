"""Runs flows on the commit protocol; `definitions` has the `Flow` and `Tx` that users see.

- `run` drives a flow's function, and replays it from the log.
- `driver` logs the steps that the function asks for, sends them, and collects their answers.
- `progress` holds the state of a running flow.
- `abandoned_steps`, `unanswered_steps`, `reruns`, `final_votes`, `holds` and `subflow_steps` each
  handle one feature for the driver.
- `sleepers` puts flows to sleep and wakes them, with `wake_quota` and `resident_flows`.
- `signals` accepts the events that flows wait for.
"""
