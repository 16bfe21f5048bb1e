"""A load run's result file, its summary, its report and comparisons."""
