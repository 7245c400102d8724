"""The `clusterkit-worker` command, which starts every worker node and scheduler."""

import sys

from clusterkit.runtime.util import probes

_USAGE = """\
usage: clusterkit-worker [COMMAND]

  run [CELERY OPTIONS]  Run the worker node or the scheduler (default).
  check [OPTIONS]       Import the app, and run the checks of a release.
  alive                 Exit with status 1 if the node has exited or hangs.
  ready                 Exit with status 1 unless the node is consuming and can connect to its servers.

Set $CLUSTERKIT_CONFIG to the folder from `clusterkit worker export`, or $CLUSTERKIT_EXPORT as in worker.env.
"""


def main() -> None:
    """Run the command on the command line."""
    command, *arguments = sys.argv[1:] or ["run"]
    if command in {"alive", "ready"} and not arguments:
        probes.probe(command)
    elif command in {"run", "check"}:
        from clusterkit.runtime.release import launch  # noqa: PLC0415 - a probe must be cheap

        getattr(launch, command)(arguments)
    elif command in {"-h", "--help"}:
        sys.stdout.write(_USAGE)
    else:
        sys.stderr.write(_USAGE)
        sys.exit(2)
