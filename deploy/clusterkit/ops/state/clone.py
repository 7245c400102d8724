"""Keep an outdated clone from undoing what another operator has deployed.

The inventory and the app are checked separately, and only if they differ from the deployed ones. So a clone
that lacks only changes to the app can still roll back or undrain a host.

A deployment is recorded as a commit of the default branch, plus the blobs that differ. The deployed commit
alone would miss uncommitted changes, and refuse every clone after a squash merge.
"""

import hashlib
import json
import re
import sys
from pathlib import Path
from typing import Any, Final
lazy from collections.abc import Iterator

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.inventory import loader
from clusterkit.ops.inventory.model.existing import URL_KEYS
from clusterkit.ops.state.credentials.vault import write_private
from clusterkit.ops.state.records import deployed, source_hosts
from clusterkit.ops.state.records.deployed import Part, Version
from clusterkit.ops.state.records.releases import Record
from clusterkit.ops.state.records.revisions import Repository, Revision
lazy from clusterkit.ops.inventory.model import Cluster

#: Files of an inventory that are checked by other means, or differ between clones.
_OWN_FILES: Final = (loader.VAULT_FILE, loader.SECRETS_FILE)
_MAX_FILES: Final = 5


class Clone:
    """Compares this clone with the last deployment. It does nothing for a cluster on this machine.

    With ``force``, a failed check prints a warning instead of raising `PreflightError`.
    """

    def __init__(self, cluster: Cluster, *, force: bool = False) -> None:
        self._cluster, self._force = cluster, force
        self._checked: dict[Part, Version] = {}

    def check_inventory(self) -> None:
        """Raise `PreflightError` if the inventory lacks changes that were deployed from another clone."""
        cluster = self._cluster
        if not cluster.on_hosts:
            return
        source_hosts.require_all(cluster)
        repository = Repository(cluster.directory)
        revision = repository.revision(self._is_inventory, untracked=True)
        mine = Version(content=_summary(cluster), revision=revision)
        theirs = deployed.load(cluster).versions.get("inventory")
        self._check(
            "inventory", repository, mine, list(_changes(theirs.content, mine.content)) if theirs else []
        )

    def check_app(self, release_id: str) -> None:
        """Raise `PreflightError` if ``release_id``, built from this clone, lacks code that was deployed."""
        cluster = self._cluster
        if not cluster.on_hosts or cluster.app.kind != "path":  # otherwise the inventory names the version
            return
        folder, inventories = Path(cluster.app.location), cluster.root / "deploy" / "clusters"

        def is_app(path: Path) -> bool:
            return path.is_relative_to(folder) and not (
                path.is_relative_to(inventories) or self._is_inside(path)
            )

        repository, current = Repository(folder), Record.load(cluster).current
        # Most untracked files are notes and output. A new module comes with a change to its importer.
        mine = Version(content={"release": release_id}, revision=repository.revision(is_app, untracked=False))
        changes = (
            [f"replace release {current.id} with {release_id}"]
            if current and current.id != release_id
            else []
        )
        self._check("app", repository, mine, changes)

    def record(self) -> None:
        """Record that the checked versions are now deployed. The caller must hold the cluster lock."""
        if self._checked:
            for part, version in self._checked.items():
                self._remember(part, version)
            deployed.update(self._cluster, versions=deployed.load(self._cluster).versions | self._checked)

    def _check(self, part: Part, repository: Repository, mine: Version, changes: list[str]) -> None:
        theirs = deployed.load(self._cluster).versions.get(part)
        if theirs and not changes:
            self._remember(part, mine)
            is_older = theirs.revision and not repository.contains(theirs.revision)
            if is_older or (theirs.content, theirs.revision) == (mine.content, mine.revision):
                return
        elif theirs and (lack := self._lack(part, repository, theirs)):
            # Every release replaces the app, so a team without Git would have to force each of them.
            self._refuse(part, theirs, lack, changes, only_warn=part == "app" and not theirs.revision)
        self._checked[part] = mine

    def _lack(self, part: Part, repository: Repository, theirs: Version) -> tuple[str, str] | None:
        """Return what this clone lacks of the version ``theirs`` and how to get it, or None."""
        path, revision = self._seen_file(part), theirs.revision
        # Then the differences are this clone's own later edits.
        has_had = path.exists() and path.read_text(encoding="utf-8") == _digest(theirs.content)
        if revision and repository.top:
            return _lack_in_git(repository, revision, has_had=has_had)
        if has_had:
            return None
        if revision:
            return f"this copy is no Git clone, so it may lack commit {revision.head[:12]}", "use a Git clone"
        plan = self._cluster.command("cluster plan")
        return (
            "it was deployed without Git, and this copy has never had that version",
            f"copy the deployed files here, and run {plan} before you edit them",
        )

    def _refuse(
        self, part: Part, theirs: Version, lack: tuple[str, str], changes: list[str], *, only_warn: bool
    ) -> None:
        summary = (
            f"this clone may undo changes to the {part} that was deployed {theirs}: {lack[0]}. It would:"
        )
        if self._force or only_warn:
            sys.stderr.write("\n  ".join([f"warning {summary}", *changes]) + "\n")
            return
        raise PreflightError(
            f"nothing was changed; {summary}",
            changes,
            next_step=f"{lack[1]}. To deploy this clone anyway, run"
            f" {self._cluster.command('up', '--force')}, or pass --force to a release or rollback",
        )

    def _remember(self, part: Part, version: Version) -> None:
        write_private(self._seen_file(part), _digest(version.content).encode())

    def _seen_file(self, part: Part) -> Path:
        """Return the file with the digest of the last deployed version that this clone has had."""
        return self._cluster.state_dir / f"{part}.seen"

    def _is_inside(self, path: Path) -> bool:
        return path.is_relative_to(self._cluster.directory) or path == self._cluster.shared_file

    def _is_inventory(self, path: Path) -> bool:
        return (
            self._is_inside(path)
            and path.name not in _OWN_FILES
            and path.suffix in {"", ".yml", ".yaml", ".json"}
        )


def _lack_in_git(repository: Repository, revision: Revision, *, has_had: bool) -> tuple[str, str] | None:
    if not repository.contains(revision):
        if repository.is_shallow:
            advice = "run git fetch --unshallow (in GitHub Actions, set `fetch-depth: 0`), then git pull"
            return f"this shallow clone lacks commit {revision.base[:12]}", advice
        return f"this clone lacks commit {revision.base[:12]}", "run git pull"
    missing = [] if has_had else repository.missing_files(revision)
    if not missing:
        return None
    names = ", ".join(missing[:_MAX_FILES]) + (" and more" if missing[_MAX_FILES:] else "")
    return (
        f"this clone lacks the changes to {names}, made in or after commit {revision.head[:12]}",
        "ask that operator to commit and merge those changes, then run git pull",
    )


def _summary(cluster: Cluster) -> dict[str, str]:
    """Return subject -> digest for everything that the inventory's files say, except how to reach hosts."""
    hosts = {} if cluster.hosts_from else cluster.hosts  # `source_hosts` guards those of a source
    values: dict[str, Any] = {f"host {name}": host.groups for name, host in hosts.items()}
    for key, value in loader.settings(cluster).items():
        if isinstance(value, dict):
            values |= {f"{key}.{name}": item for name, item in value.items()}
        elif key in {"worker_nodes", "producers"} and value:
            values |= {f"{key}.{item['name']}": item for item in value}
        else:
            # The hosts get the digest, from which a weak password could be guessed.
            values[key] = re.sub(r"//[^/]*@", "//", value) if key in URL_KEYS.values() and value else value
    return {subject: _digest(value) for subject, value in values.items()}


def _changes(before: dict[str, str], after: dict[str, str]) -> Iterator[str]:
    yield from (f"remove {subject}" for subject in before if subject not in after)
    yield from (
        f"change {subject}" for subject in before if after.get(subject, before[subject]) != before[subject]
    )
    yield from (f"add {subject}" for subject in after if subject not in before)


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True, default=str).encode()).hexdigest()[:16]
