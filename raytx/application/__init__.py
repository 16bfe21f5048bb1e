"""`App` and `Schedule`, and how an app is named, imported and described."""
