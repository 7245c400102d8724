"""The texts that go to a producer's machine: how to use its files, and the variable that names them."""

from __future__ import annotations

from string import Template
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Producer
    from clusterkit.runtime._config.cluster_file import ClusterFile

#: What the producer's cluster file is called there.
CLUSTER_FILE: Final = "cluster.json"
#: A task of the default app that anybody can try.
_SAMPLE: Final = "tasks.compute.fibonacci"

_ENVIRONMENT: Final = Template("CLUSTERKIT_CONFIG=/etc/clusterkit/$name/$file\n")
_README: Final = Template("""\
# Submit tasks to the cluster `$cluster` as the producer `$name`

It may send tasks to $queues. It may $results results, and $revoke tasks.
This folder holds its passwords: keep it from others.

## Install

```sh
sudo mkdir -p /etc/clusterkit
sudo cp -r . /etc/clusterkit/$name          # in this folder, on the machine of your program
sudo chown -R USER /etc/clusterkit/$name    # whom your program runs as
pip install ./$wheel     # in the virtual environment of your program
```

Your program needs the variable in `$name.env`. Give that to systemd (`EnvironmentFile=`) or Docker Compose
(`env_file:`), or type:

```sh
export $$(cat $name.env)
```

Try it:

```python
from clusterkit.runtime import client

app = client.connect()
result = app.send_task("$task", $arguments)
print(result.id)$wait
```

With the tasks' code installed, `my_task.delay(...)` works as well.

## Django

```python
# mysite/celery.py
import os
from celery import Celery
from clusterkit.runtime import configure

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mysite.settings")
app = configure(Celery("mysite"))
app.config_from_object("django.conf:settings", namespace="CELERY")
```

```python
# mysite/views.py
from django.http import JsonResponse
from mysite.celery import app

def submit(request):
    return JsonResponse({"id": app.send_task("$task", $arguments).id})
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
    return {"id": tasks.send_task("$task", $arguments).id}
```

## FastAPI

```python
from celery import Celery
from clusterkit.runtime import configure
from fastapi import FastAPI

app = FastAPI()
tasks = configure(Celery(__name__))

@app.post("/tasks")
def submit():  # not `async def`: it waits for the broker's confirm, in a thread
    return {"id": tasks.send_task("$task", $arguments).id}
```

## When something is refused

The error says what is missing, and who runs the cluster can change it there. New queues and rights need no
new files here; new passwords and a new certificate authority do.
""")


def texts(producer: Producer, file: ClusterFile, wheel: str) -> dict[str, str]:
    """Return the texts by the names of their files.

    ``file`` is the producer's own, ``wheel`` the name of the library's.
    """
    own = {task: queue for task, queue in file.tasks.items() if not task.startswith("clusterkit.")}
    usable = [task for task, queue in own.items() if (queue or file.default_queue) in producer.queues]
    task = _SAMPLE if _SAMPLE in usable else next(iter(usable), "mycompany.tasks.add")
    known = {
        "name": producer.name,
        "file": CLUSTER_FILE,
        "cluster": file.cluster,
        "queues": ", ".join(f"`{queue}`" for queue in producer.queues),
        "results": "read" if producer.results else "not read",
        "revoke": "revoke" if producer.revoke else "not revoke",
        "wheel": wheel,
        "task": task,
        "arguments": "[30]" if task == _SAMPLE else "[]",
        "wait": "\nprint(client.wait(result, timeout=60))" if producer.results else "",
    }
    return {"README.md": _README.substitute(known), f"{producer.name}.env": _ENVIRONMENT.substitute(known)}
