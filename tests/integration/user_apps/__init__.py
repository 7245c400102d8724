"""Users' apps and frameworks: their settings, `check`, `init`, `dev` and the pytest plugin."""
