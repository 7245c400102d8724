"""The metrics exporter: `python -m clusterkit.runtime.services.exporter OPTIONS.json`."""

from clusterkit.runtime.monitor import exporter

if __name__ == "__main__":
    exporter.main()
