"""Runs the metrics exporter (`services.exporter`) under a module name that is the same in every version."""

from clusterkit.runtime.services.exporter import main

if __name__ == "__main__":
    main()
