"""Stable command name of `clusterkit.runtime._deploy.manifest`. `make dev` imports `manifest` from here."""

from clusterkit.runtime._deploy.manifest import main, manifest

__all__ = ["manifest"]

if __name__ == "__main__":
    main()
