"""Apply the compatibility report (`runtime.release.checks.report`) to a deployment."""

from pathlib import Path
lazy from collections.abc import Callable, Mapping

from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.inventory import env_files, omitted
from clusterkit.ops.state.credentials import app_environment
from clusterkit.runtime.release.checks.findings import RULES
from clusterkit.runtime.release.checks.report import GENERAL, REFERENCE, Report
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.state.records.releases import Record
lazy from clusterkit.runtime.contract.manifest import Manifest


def is_deployed(cluster: Cluster, record: Record) -> bool:
    """Return whether ``cluster`` has run an app. An exported Compose project has no release history."""
    is_exported = cluster.service_backend == "compose" and omitted.deployed(cluster.state_dir)
    return bool(record.current or is_exported)


def of(cluster: Cluster, manifests: Mapping[str, Manifest], record: Record | None = None) -> Report:
    """Return the report for an app. ``manifests`` has its description on each host that has imported it.

    ``record`` is the release history, which shows which findings are new. Without it, none is.
    """
    known = record.current.findings if record and record.current else cluster.restored_findings
    is_first = record is not None and known is None and not is_deployed(cluster, record)
    if cluster.servers_only:  # the hosts have imported only Flower's app
        return Report.of(cluster, {"tasks": {}}, known=known)
    common: Manifest = {
        "memory": max(manifest.get("memory", 0) for manifest in manifests.values()),
        "defaults_by_host": {host: manifest.get("defaults", {}) for host, manifest in manifests.items()},
        "dotenv_only": dotenv_only(cluster),
    }
    on_hosts = (manifest | common for manifest in manifests.values())
    return Report.of(cluster, *on_hosts, known=known, is_first=is_first)


def dotenv_only(cluster: Cluster) -> list[str]:
    """Return the names of the variables that the app's `.env` files set, and that no service gets."""
    if cluster.app.kind in {"git", "index", "wheel"}:
        return []
    folder = Path(cluster.app.location)
    names = env_files.names_in([*env_files.paths_in(folder), *env_files.of_workspace(folder)])
    names -= env_files.names_in(cluster.root / Path(file).expanduser() for file in cluster.env_file)
    names = names.difference(*app_environment.declared(cluster).values())
    return sorted(filter(env_files.is_passed, names))


def refuse_errors(report: Report, *, is_back: bool = False) -> None:
    """Raise `ReleaseError` with every error of ``report``.

    ``is_back`` marks a release that has run before, which only an unacceptable error stops.
    """
    if errors := [error for error in report.errors if not (is_back and RULES[error.id].acceptable)]:
        acceptable = ", ".join(error.id for error in errors if RULES[error.id].acceptable)
        otherwise = f", or add {acceptable} to the inventory's `accepted_findings`" if acceptable else ""
        raise ReleaseError(
            f"nothing was changed, because of these findings:\n{report.describe(errors, short=False)}",
            next_step=f"apply each fix{otherwise}; see {REFERENCE}",
        )


def enforce(
    cluster: Cluster, report: Report, notify: Callable[[str], None], *, is_back: bool = False
) -> None:
    """Call `refuse_errors`, then show what is new since the last deployment, and count all findings."""
    refuse_errors(report, is_back=is_back)
    if report.known is None:
        notify(f"on a cluster, {GENERAL}")
    if not report.findings:
        return
    count = f"{report.summary()}; {cluster.command('check', '--all')} shows all findings"
    if not report.new:
        notify(f"findings about the app: nothing new; {count}")
        return
    since = "" if report.known is None else ", new since the last deployment"
    notify(f"findings about the app{since}:\n{report.describe(report.new)}\n\n{count}")
