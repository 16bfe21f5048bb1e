"""Services: their base classes, the actor that runs them, and the example shop."""
