"""Exposes `_deploy.manifest` under a module name that is the same in every version of clusterkit."""

from clusterkit.runtime._deploy.manifest import main, manifest

__all__ = ["manifest"]

if __name__ == "__main__":
    main()
