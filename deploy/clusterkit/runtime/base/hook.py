"""Stable command name of `clusterkit.runtime._deploy.hook`."""

from clusterkit.runtime._deploy.hook import main

if __name__ == "__main__":
    main()
