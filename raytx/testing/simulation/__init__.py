"""A simulated cluster that runs the production code under crashes, message loss and disk faults."""
