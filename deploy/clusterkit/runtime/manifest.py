"""Prints an app's task names, queues and settings as JSON. Deployments run this module: do not rename it."""

from clusterkit.runtime._deploy.manifest import main, manifest

__all__ = ["manifest"]

if __name__ == "__main__":
    main()
