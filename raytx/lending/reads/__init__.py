"""Detects and corrects the reads that miss a flow's writes."""
