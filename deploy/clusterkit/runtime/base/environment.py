"""Starts a program with the app's environment variables. Services run this module: do not rename it."""

from clusterkit.runtime._deploy.environment import main

if __name__ == "__main__":
    main()
