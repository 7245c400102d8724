"""Stable command name of `clusterkit.runtime._deploy.environment`."""

from clusterkit.runtime._deploy.environment import main

if __name__ == "__main__":
    main()
