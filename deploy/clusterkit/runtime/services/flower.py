"""What Flower's configuration file calls to add the kit's pages."""

from clusterkit.runtime.monitor.flower import install

__all__ = ["install"]
