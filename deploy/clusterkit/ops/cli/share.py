"""The command ``clusterkit cluster share``."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Annotated

import typer

from clusterkit.ops.cli import options
from clusterkit.ops.cli.console import print_json, print_line, stderr
from clusterkit.ops.cli.options import ClusterName, Json, load
from clusterkit.ops.cli.waiting import locking
from clusterkit.runtime._config.cluster_file import DEFAULT_CLUSTER


@locking
def share(
    cluster: ClusterName = DEFAULT_CLUSTER,
    source: Annotated[
        Path | None,
        typer.Option(
            "--from", exists=True, file_okay=False, help="Move the cluster here from this checkout."
        ),
    ] = None,
    as_json: Json = False,
) -> None:
    """Share the cluster with colleagues and CI jobs.

    Moves the passwords and the CA to the encrypted file vault.yml in the inventory, and the release history
    and audit log to the hosts. No service is restarted. Run the command again to resume after an
    interruption, or to recover a change to vault.yml that was never committed.

    The vault password comes from $CLUSTERKIT_VAULT_PASSWORD, $CLUSTERKIT_VAULT_PASSWORD_COMMAND or
    $ANSIBLE_VAULT_PASSWORD_FILE.

    \b
    Examples:
      clusterkit cluster share --cluster production
      clusterkit cluster share --cluster production --from ~/clusterkit   # in the app's repository
    """
    from clusterkit.ops.operations import share
    from clusterkit.ops.state import keystore

    with share.moved(cluster, source, options.ROOT) if source else contextlib.nullcontext():
        loaded = load(cluster, secrets=False)
        changed = share.share(loaded, stderr)
    path = keystore.path_of(loaded)
    if as_json:
        print_json({"cluster": loaded.name, "vault_file": str(path), "changed": changed})
        return
    outcome = "was written" if changed else "is up to date"
    print_line(f"cluster {loaded.name} is shared: {path} {outcome}")
    if source:
        print_line(f"check that app_source ({loaded.app_source}) names the app in every clone")
