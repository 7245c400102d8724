"""Holds clusterkit's patches to Celery and its libraries, and all code that uses their private names."""
