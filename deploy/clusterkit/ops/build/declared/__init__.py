"""Read how a project starts Celery, from its Compose files, Dockerfiles, scripts or Procfile. None is run."""
