"""The example Celery app."""

from celery import Celery

from clusterkit.runtime import configure

app = Celery(
    "tasks",
    include=["tasks.hello", "tasks.compute", "tasks.crawl", "tasks.probes", "tasks.shop", "tasks.text"],
)

# The inventory declares these queues and assigns worker nodes to them. Other tasks use its default queue.
app.conf.task_routes = {
    "tasks.compute.*": {"queue": "cpu"},
    "tasks.text.count_words": {"queue": "cpu"},
    "tasks.crawl.*": {"queue": "io"},
}

# No entry sets `expires`, because an expired message is dead-lettered.
app.conf.beat_schedule = {
    "echo-every-minute": {
        "task": "tasks.probes.echo",
        "schedule": 60.0,
        "args": ["from the schedule"],
    },
    "hourly-sales-report": {"task": "tasks.shop.sales_report", "schedule": 3_600.0},
}

# Every producer may call the public functions of these modules through ClusterExecutor. Remove this setting
# if you do not use it.
app.conf.clusterkit_callables = ["tasks.compute", "tasks.probes"]

# Optional: workers do not need this call. It connects other programs that set $CLUSTERKIT_CONFIG.
configure(app)
