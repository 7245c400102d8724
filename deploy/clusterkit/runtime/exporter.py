"""Stable command name of `clusterkit.runtime.services.exporter`."""

from clusterkit.runtime.services.exporter import main

if __name__ == "__main__":
    main()
