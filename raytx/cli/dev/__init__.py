"""`raytx dev`, the development server.

The command's own process (`reloader`) holds the port and watches the files, but never imports the
app. After each save, it forks a process (`app_process`) that runs the app in the in-process mode.
"""
