"""What watches a run as it happens, and reports broken guarantees; begin with `guarantees`."""
