"""Stable command name of `clusterkit.runtime._deploy.environment`."""

from clusterkit.runtime._deploy.environment import main

main()
