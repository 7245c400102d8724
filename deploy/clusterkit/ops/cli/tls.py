"""``clusterkit tls renew``."""

from typing import Annotated

import typer

from clusterkit.ops.cli.console import print_line, print_rotation, stderr, stdout
from clusterkit.ops.cli.options import ClusterName, Finish, Revoke, load_deployed
from clusterkit.ops.cli.waiting import locking
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
from clusterkit.runtime.errors import BadInputError
lazy from clusterkit.ops.cli import views
lazy from clusterkit.ops.health import certificates
lazy from clusterkit.ops.operations.access import rotate


@locking
def renew(
    cluster: ClusterName = DEFAULT_CLUSTER,
    new_ca: Annotated[
        bool, typer.Option("--new-ca", help="Add a new CA, and new passwords for all exports.")
    ] = False,
    if_due: Annotated[
        bool,
        typer.Option("--due", help="Renew only certificates that expire within 90 days."),
    ] = False,
    finish: Finish = False,
    revoke: Revoke = False,
) -> None:
    """Renew the hosts' TLS certificates, or replace the CA.

    Servers reload the certificates without closing connections. Only Sentinel, which holds no data, is
    restarted, one host at a time. After --new-ca, give every client a new export, then use --finish.

    \b
    Examples:
      clusterkit tls renew --cluster lab
      clusterkit tls renew --cluster lab --new-ca
      clusterkit tls renew --cluster lab --finish
      clusterkit tls renew --cluster lab --due   # for a timer
    """
    if if_due and new_ca:
        raise BadInputError(
            "--due cannot be combined with --new-ca",
            next_step="use --due alone: that option also replaces the CA when the CA is close to expiry",
        )
    if if_due and finish:
        raise BadInputError("--due cannot be combined with --finish", next_step="use one of them")
    if revoke and not (new_ca or finish):
        raise BadInputError("--revoke needs --new-ca or --finish", next_step="add one of them")
    loaded = load_deployed(cluster)
    due = certificates.due_of(loaded) if if_due else None
    if due is not None:
        print_line(due.line())
        if not due:
            return
        new_ca = due.ca
    only = due.hosts if due else ()
    certs = rotate.rotate(loaded, stderr, ca=new_ca, only=only, finish=finish, revoke=revoke)
    views.show_certificates(certs.expires(), stdout)
    if new_ca or finish:
        print_rotation(
            "export each producer and external node again",
            loaded.command("tls renew --finish") if certs.step == "trust" else "",
            finish=finish,
        )
