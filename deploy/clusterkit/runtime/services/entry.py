"""The app that `clusterkit-worker` gives to Celery: the user's app, configured for the cluster.

    CLUSTERKIT_APP=mycompany.worker:app celery --app clusterkit.runtime.services.entry:app worker

The `celery` command applies gevent's or eventlet's monkey patches before it imports this module.
"""

import os

from clusterkit.runtime._config.profiles import GPUS_VARIABLE
from clusterkit.runtime._deploy.user_app import check_cluster_version, connect_other_apps, load

if os.environ.get(GPUS_VARIABLE):
    from clusterkit.runtime._worker.node import gpus

    gpus.attach()
app = load(os.environ["CLUSTERKIT_APP"])
connect_other_apps(app)
if os.environ.get("CLUSTERKIT_EXTERNAL"):
    check_cluster_version(app)
