"""Stable command name of `clusterkit.runtime._deploy.manifest`."""

from clusterkit.runtime._deploy.manifest import main

main()
