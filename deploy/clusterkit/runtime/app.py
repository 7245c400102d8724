"""A Celery app without the user's tasks, for Flower and the `clusterkit` command.

Flower and the command therefore keep working when the user's app cannot be imported.
"""

from celery import Celery

from clusterkit.runtime import configure

app = Celery("clusterkit")
app.clusterkit_tool = True  # type: ignore[attr-defined, unused-ignore]
configure(app)
