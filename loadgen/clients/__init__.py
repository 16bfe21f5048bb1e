"""The clients that submit a workload, and record and measure what happens."""
