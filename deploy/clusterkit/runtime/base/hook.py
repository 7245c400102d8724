"""Stable command name of `clusterkit.runtime._deploy.hook`."""

from clusterkit.runtime._deploy.hook import main

main()
