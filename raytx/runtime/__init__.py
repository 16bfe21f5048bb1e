"""The code that all kinds of actor share."""
