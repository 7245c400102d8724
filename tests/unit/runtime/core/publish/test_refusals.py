"""An ACCESS_REFUSED error names the user, the denied action and the fix."""

from __future__ import annotations

import pytest
from amqp.exceptions import AccessRefused
from celery import Celery

from clusterkit.runtime import configure
from clusterkit.runtime.configuration import join
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.core.publish import refusals

#: As RabbitMQ 4.0 words it.
TOPIC = "ACCESS_REFUSED - write access to topic '{}' in exchange 'celery' in vhost '/' refused for user 'x'"
LOGIN = "ACCESS_REFUSED - Login was refused using authentication mechanism PLAIN."


@pytest.mark.parametrize(
    ("role", "reply", "message", "next_step"),
    [
        (
            "producer-web",
            TOPIC.format("cpu"),
            "producer 'web' may not send to queue 'cpu'",
            "add 'cpu' to `queues` of producer 'web' in the inventory",
        ),
        (
            "producer-web",
            TOPIC.format("0." * 27 + "1.cpu"),
            "producer 'web' may not send to queue 'cpu'",
            "add 'cpu' to `queues` of producer 'web' in the inventory",
        ),
        (
            "producer",
            TOPIC.format("cpuu"),
            "producer 'client' may not send to queue 'cpuu'. Did you mean 'cpu'?",
            "to create the queue, add it to `queues` in the inventory",
        ),
        (
            "producer-web",
            LOGIN,
            "the broker rejected the password of producer 'web'",
            "run clusterkit producer export web, and copy the exported files to this machine",
        ),
    ],
    ids=["a queue", "with a delay", "a misspelt queue", "an old password"],
)
def test_access_refused_error_names_the_fix(role: str, reply: str, message: str, next_step: str) -> None:
    file = ClusterFile("shop", role, "amqp://", "redis://", ("default", "cpu"), "default", "shop:app")
    app = join(configure(Celery("unit", set_as_current=False)), file)
    error = refusals.explained(AccessRefused(reply), app)
    assert (str(error), error.next_step.removesuffix(", then run clusterkit up")) == (
        message,
        next_step,
    )
