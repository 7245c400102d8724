"""Runs a deployment hook, such as a database migration. Deployments run this module: do not rename it."""

from clusterkit.runtime._deploy.hook import main

if __name__ == "__main__":
    main()
