#!/usr/bin/env python3
"""Fetch the result of a task or a group by its id. Results expire after a day by default.

Examples:
  result.py 0f5d0e6c-…              print the result, or exit with code 11 if it is not ready
  result.py 0f5d0e6c-… --wait       wait for it
  result.py 0f5d0e6c-… --wait --timeout 60
"""

from __future__ import annotations

import _venv  # noqa: F401  # isort: skip - switches to the checkout's .venv

import json

from clusterkit.runtime import client, script
from clusterkit.runtime.errors import WaitTimeoutError


def main() -> None:
    """Print the result as JSON."""
    parser = script.argument_parser(__doc__)
    parser.add_argument("id", help="task or group id, as printed by submit.py")
    parser.add_argument("--wait", action="store_true", help="wait for the result; exit 9 if the task fails")
    parser.add_argument("--timeout", type=float, metavar="SECONDS", help="maximum time to wait")
    options = parser.parse_args()
    if not options.id:
        parser.error("the id is empty")
    app = client.connect(cluster=options.cluster)
    result = app.GroupResult.restore(options.id) or app.AsyncResult(options.id)
    if not (options.wait or result.ready()):
        message = f"{options.id} has no result: the task is unfinished or unknown, or its result expired"
        raise WaitTimeoutError(message, next_step=f"python3 clients/result.py {options.id} --wait")
    print(json.dumps(client.wait(result, timeout=options.timeout), default=str))


if __name__ == "__main__":
    script.run(main)
