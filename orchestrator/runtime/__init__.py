"""The app, its schedules, and the code that all kinds of actor share."""
