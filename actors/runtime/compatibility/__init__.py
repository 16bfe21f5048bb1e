"""Code that only the services of earlier releases need."""
