#!/usr/bin/env python3
"""Submit a task by name and print its result, as in: minimal.py tasks.hello.add '[1, 2]'.

Copy this file into your own project. It needs only the files of `clusterkit producer export`: install the
wheel, and set $CLUSTERKIT_CONFIG to the path of cluster.json. In a clone of clusterkit, run it with
.venv/bin/python; it then finds the cluster `local`.
"""

import argparse
import json

from clusterkit.runtime import connect, wait

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("task", help="the task's name")
parser.add_argument("args", type=json.loads, help="its arguments, as a JSON list")
options = parser.parse_args()

app = connect()
result = app.send_task(options.task, options.args)
print(wait(result))
