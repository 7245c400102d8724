"""The app that `clusterkit-worker` gives to Celery: the user's app, configured for the cluster.

    CLUSTERKIT_APP=mycompany.worker:app celery --app clusterkit.runtime.services.entry:app worker

The `celery` command applies gevent's or eventlet's monkey patches before it imports this module.
"""

import os

from clusterkit.runtime.core.config.profiles import GPUS_VARIABLE
from clusterkit.runtime.release import user_app
from clusterkit.runtime.release.launch import EXTERNAL
from clusterkit.runtime.worker.node import start_up

start_up.watch()
if os.environ.get(GPUS_VARIABLE):
    from clusterkit.runtime.worker.node import gpus

    gpus.attach()
app = user_app.load(os.environ["CLUSTERKIT_APP"])
user_app.connect_other_apps(app)
if node := os.environ.get(EXTERNAL):
    user_app.check_cluster_version(app)
    user_app.check_settings(app, node)
