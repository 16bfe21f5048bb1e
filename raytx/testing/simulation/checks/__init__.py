"""What must hold during a schedule and at its end; begin with `guarantees`."""
