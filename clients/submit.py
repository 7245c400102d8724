#!/usr/bin/env python3
"""Submit any task of the deployed release by its name, with the code of `clusterkit submit`.

Examples:
  submit.py --list
  submit.py tasks.compute.fibonacci '[30]' --wait
  submit.py tasks.probes.echo '{"value": "hello"}' --wait --timeout 10
  submit.py tasks.probes.sleep '[5]' --countdown 60
"""

from __future__ import annotations

import _venv  # noqa: F401  # isort: skip - switches to the checkout's .venv

from clusterkit.runtime import script


def main() -> None:
    """Submit the task; print only its id on stdout, or with --wait only its result as JSON."""
    parser = script.argument_parser(__doc__)
    parser.add_argument("task", nargs="?", help="the task's name")
    parser.add_argument("args", nargs="?", default="[]", help="JSON: a list of args or an object of kwargs")
    parser.add_argument("--list", dest="listed", action="store_true", help="list the tasks and their queues")
    parser.add_argument("--wait", action="store_true", help="wait for the result; exit 9 if the task fails")
    parser.add_argument("--timeout", type=float, metavar="SECONDS", help="maximum time to wait")
    parser.add_argument("--queue", help="override the task's queue")
    parser.add_argument("--countdown", type=int, metavar="SECONDS", help="delay the task by this long")
    print(script.submit(**vars(parser.parse_args())))


if __name__ == "__main__":
    script.run(main)
