"""The commands ``clusterkit flower`` and ``clusterkit login rotate``: Flower's address and its logins."""

import socket
import webbrowser
from typing import Annotated

import typer

from clusterkit.ops.cli.console import print_json, print_line, print_warnings, stderr
from clusterkit.ops.cli.options import ClusterName, Json, command_group, load_deployed
from clusterkit.ops.cli.waiting import locking
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
lazy from clusterkit.ops.config import addresses, servers, urls
lazy from clusterkit.ops.operations.access import logins as login_access
lazy from clusterkit.ops.remote import page_proxy, reachability
lazy from clusterkit.ops.state.credentials import keystore, secrets
lazy from clusterkit.ops.state.records import logins

commands = command_group("Manage the passwords of Flower's logins.")


def flower(
    cluster: ClusterName = DEFAULT_CLUSTER,
    open_browser: Annotated[bool, typer.Option("--open", help="Open it in a browser.")] = False,
    show_passwords: Annotated[bool, typer.Option("--passwords", help="Also print the passwords.")] = False,
    as_json: Json = False,
) -> None:
    """Show Flower's URL and, on request, its passwords.

    Without a direct route, serve the pages on loopback through SSH until Ctrl-C, except with --json.

    \b
    Examples:
      clusterkit flower
      clusterkit flower --open --passwords
    """
    loaded = load_deployed(cluster, containers=True, connects=False)
    passwords = secrets.saved_flower_passwords(loaded) if show_passwords else {}
    roles, pending = logins.roles(loaded), logins.pending(loaded)
    url, listener = urls.flower(loaded), None
    if not as_json and reachability.needs_ssh(loaded, urls.monitors(loaded)):
        listener = socket.create_server(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/"
    if as_json:
        place = {"password_file": str(keystore.path_of(loaded)), "password_key": "passwords.flower"}
        shown = {"passwords": passwords} if passwords else {}
        print_json({"url": url, "logins": roles, "pending_logins": pending, **place, **shown})
    else:
        for user, role in roles.items():
            note = f"  password {passwords[user]}" if user in passwords else ""
            if user not in secrets.flower_logins(loaded):
                note = "  single sign-on"
            if pending.get(user) == "" or (show_passwords and not note):
                note = "  not deployed yet"
            print_line(f"{url}  user {user} ({role}){note}")
        if not show_passwords:
            print_line(f"passwords: {loaded.command('flower', '--passwords')}")
    if outdated := [f"{user} ({role})" for user, role in pending.items() if role]:
        print_warnings(f"until the next deployment, Flower still admits {', '.join(outdated)}")
    if open_browser and not webbrowser.open(url):
        stderr.print("could not start a browser; open the URL manually")
    if listener:
        stderr.print("forwarding through SSH; press Ctrl-C to stop")
        page_proxy.serve(
            listener, urls.monitors(addresses.resolved(loaded)), loaded.state_dir / servers.CA_FILE
        )


@commands.command()
@locking
def rotate(
    name: Annotated[str, typer.Argument(help="A name in `logins`, or single-sign-on for the proxy.")],
    cluster: ClusterName = DEFAULT_CLUSTER,
) -> None:
    """Replace the password of one of Flower's logins.

    Deploys the inventory with the running release, including any other edits to it. Without such edits,
    only Flower restarts. With Compose, the old password works until you start or export the project again.

    \b
    Examples:
      clusterkit login rotate ann --cluster lab
    """
    loaded = load_deployed(cluster, containers=True, connects=False)
    if login_access.rotate(loaded, name, stderr):
        print_line(f"replaced the password of {name}; to see it: {loaded.command('flower', '--passwords')}")
    else:
        print_line(
            f"saved a new password for {name}. The old one works until you run"
            f" `{loaded.command('compose up')}`, or export and start the project again"
        )
