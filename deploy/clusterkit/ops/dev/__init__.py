"""`make dev`: run the app from its source folder on a single-machine cluster, restarting on every save."""
