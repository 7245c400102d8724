"""`make dev`: runs a local cluster's app from its source folder, and restarts it on every save."""
