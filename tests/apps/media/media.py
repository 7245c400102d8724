"""An app with its own exchanges and routing keys, which knows nothing of clusterkit."""

from pathlib import Path
from typing import Any

from celery import Celery
from celery.exceptions import Reject
from kombu import Exchange, Queue

SETTINGS = {
    "broker_url": "redis://127.0.0.1:1",
    "task_queues": [
        Queue("Media.videos", Exchange("media", "topic"), "video.#"),
        Queue("mail", Exchange("post", "direct"), "letter"),
    ],
    "task_routes": {"media.deliver": {"exchange": "post", "routing_key": "letter"}},
}
app = Celery("media", config_source=SETTINGS)


@app.task(bind=True)
def convert(self: Any) -> int:
    if not self.request.retries:
        raise self.retry(countdown=1)
    return int(self.request.retries)


@app.task
def deliver(path: str) -> str:
    if not Path(path).exists():
        raise Reject("no such letter", requeue=False)
    return Path(path).read_text()


@app.task
def forward(exchange: str, key: str) -> list[str]:
    """Send a task through a new app. Return its ID, and the broker of an unrelated app."""
    with Celery(config_source=SETTINGS, set_as_current=False) as second:
        sent = second.send_task("media.convert", exchange=exchange, routing_key=key, countdown=1)
    return [sent.id, Celery(broker="memory://", set_as_current=False).conf.broker_url]
