"""The hidden command ``clusterkit fixture``, which the pytest plugin runs."""

import json
import signal
import sys
from typing import Literal

import typer

from clusterkit.ops.cli.console import stderr
from clusterkit.ops.cli.options import ROOT, OwnClusterName
from clusterkit.runtime import __version__
from clusterkit.runtime.errors import BadInputError
lazy from clusterkit.ops.fixtures import containers, local
lazy from clusterkit.ops.inventory import loader


def fixture(kind: Literal["cluster", "images"], cluster: OwnClusterName) -> None:
    """Provide a temporary cluster, or container images, to the pytest plugin.

    The plugin writes its own version and the cluster settings to standard input, as one line of JSON. This
    command replies with a line of JSON that describes the cluster or the images. A temporary cluster then
    runs until the plugin writes another line or closes standard input.
    """
    request = json.loads(sys.stdin.readline())
    if request["version"] != __version__:
        raise BadInputError(
            f"the pytest plugin has version {request['version']}, but {sys.argv[0]} has {__version__}",
            next_step="install matching versions of the command and of clusterkit's runtime package",
        )
    source = loader.load(cluster, ROOT)
    if kind == "images":
        typer.echo(json.dumps(containers.prepare(source, request["settings"], stderr.out)))
        return
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # clean up when a CI job is cancelled
    with local.running(source, request["settings"], stderr) as paths:
        typer.echo(json.dumps(paths))
        sys.stdin.readline()
