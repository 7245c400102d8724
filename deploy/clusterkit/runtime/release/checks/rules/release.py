"""Rules about what a release contains, and the form of its results."""

from __future__ import annotations

from typing import TYPE_CHECKING

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from clusterkit.runtime.release.checks.findings import rule

if TYPE_CHECKING:
    from collections.abc import Iterator

    from clusterkit.runtime.contract.manifest import Manifest
    from clusterkit.runtime.release.checks.findings import Cluster


@rule(
    "warning",
    "the app's requirements.txt is ignored, and the release differs from it",
    fix="list these packages in the dependencies of pyproject.toml, or with their versions in `app_source`",
)
def ignored_requirements(cluster: Cluster, manifest: Manifest) -> Iterator[str]:
    """A package, or a folder with a lock file or dependencies in `pyproject.toml`, does not use that file.

    A task that imports a missing package fails when it runs. Accept the finding if the file lists only
    development tools.
    """
    chosen = (*getattr(cluster, "exclude_packages", ()), *getattr(cluster, "dependency_overrides", ()))
    decided = {canonicalize_name(Requirement(requirement).name) for requirement in chosen}
    yield from (text for name, text in manifest.get("unmet_requirements", {}).items() if name not in decided)


@rule("info", "results are compressed with gzip instead", fix='set `result_compression = "gzip"` in the app')
def result_compression(cluster: Cluster, manifest: Manifest) -> Iterator[str]:
    """Flower, the command and the dead-letter notifier read results too, and may lack another method.

    The app reads these results as usual.
    """
    method = manifest.get("settings", {}).get("result_compression")
    keeps_backend = getattr(cluster, "app_backend", False) or getattr(cluster, "result_backend", "") == "app"
    if method and method not in {"gzip", "zlib"} and not keeps_backend:
        yield f"result_compression: {method}"
