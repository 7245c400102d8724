"""The README and environment file that are exported with a producer's credentials."""

from string import Template
from typing import Final

from clusterkit.runtime.core.builtin.probe import PROBE
lazy from clusterkit.ops.inventory.model import Producer
lazy from clusterkit.runtime.contract.cluster_file import ClusterFile

#: File name of the cluster file on the producer's machine.
CLUSTER_FILE: Final = "cluster.json"

_README: Final = Template("""\
# Submit tasks to the cluster `$cluster` as the producer `$name`

This producer may send tasks to $queues. Its other permissions in the inventory: $permissions.
This directory contains its passwords: keep it private.

## Install

An existing Celery or Django program can skip this: see "Without installing anything".

```sh
${copy}pip install ./$wheel     # in your program's virtual environment
```

Your program needs the variable in `$name.env`. Pass the file to systemd (`EnvironmentFile=`) or Docker
Compose (`env_file:`), or run:

```sh
export $$(cat $name.env)
```

Try it. The examples send `$task`, a built-in task that only reports which worker ran it:

```python
from clusterkit.runtime import client

app = client.connect()
result = app.send_task("$task", queue="$queue")
print(result.id)$wait
```

If the tasks' code is installed, `my_task.delay(...)` also works.

If your program has its own Celery app, call `configure` after the app's configuration, as shown below. A
later assignment to `app.conf` can replace a setting that prevents task loss.

## Without installing anything

A program with Python 3.11 and Celery 5.4 or later needs neither the wheel nor a code change. The variables in
`celery.env` load the same library from this directory. If the program has a `PYTHONPATH`, combine the two.

```sh
export $$(cat celery.env)
celery call $task --queue $queue
```

## Django

```python
# mysite/celery.py
import os
from celery import Celery
from clusterkit.runtime import configure

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mysite.settings")
app = Celery("mysite")
app.config_from_object("django.conf:settings", namespace="CELERY")
configure(app)
```

```python
# mysite/views.py
from django.http import JsonResponse
from mysite.celery import app

def submit(request):
    return JsonResponse({"id": app.send_task("$task", queue="$queue").id})
```

## Flask

```python
from celery import Celery
from clusterkit.runtime import configure
from flask import Flask

app = Flask(__name__)
tasks = configure(Celery(__name__))

@app.post("/tasks")
def submit():
    return {"id": tasks.send_task("$task", queue="$queue").id}
```

## FastAPI

```python
from celery import Celery
from clusterkit.runtime import configure
from fastapi import FastAPI

app = FastAPI()
tasks = configure(Celery(__name__))

@app.post("/tasks")
def submit():  # not `async def`: send_task blocks until the broker confirms the message
    return {"id": tasks.send_task("$task", queue="$queue").id}
```

## If access is refused

Ask the cluster's operator to grant the permission; the library's error names it. New permissions work with
these files. After a rotation of the passwords or the certificate authority you need new files.
""")


_COPY: Final = """\
sudo mkdir -p /etc/clusterkit
sudo cp -r . {folder}          # from this directory, on the machine that runs your program
sudo chown -R USER {folder}    # USER is the user that runs your program
"""


def texts(producer: Producer, file: ClusterFile, wheel: str, in_place: str = "") -> dict[str, str]:
    """Return the contents of a producer's README and environment file, by file name.

    ``file`` has the producer's connection settings. ``wheel`` is the file name of the client library's wheel.
    ``in_place`` is the export's directory if the files stay there, instead of in `/etc/clusterkit/NAME`.
    """
    folder = in_place or f"/etc/clusterkit/{producer.name}"
    known = {
        "name": producer.name,
        "cluster": file.cluster,
        "queues": ", ".join(f"`{queue}`" for queue in producer.queues),
        "permissions": ", ".join(f"`{key}`" for key in producer.permissions) or "none",
        "wheel": wheel,
        "copy": "" if in_place else _COPY.format(folder=folder),
        "task": PROBE,  # never one of the app's tasks: a pasted sample must have no effect
        "queue": file.default_queue if file.default_queue in producer.queues else producer.queues[0],
        "wait": "\nprint(client.wait(result, timeout=60))" if producer.results else "",
    }
    environment = f"CLUSTERKIT_CONFIG={folder}/{CLUSTER_FILE}\n"
    return {"README.md": _README.substitute(known), f"{producer.name}.env": environment}
