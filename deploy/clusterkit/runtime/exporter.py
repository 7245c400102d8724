"""An entry point for the metrics exporter (`services.exporter`) that has the same name in every release."""

from clusterkit.runtime.services.exporter import main

if __name__ == "__main__":
    main()
