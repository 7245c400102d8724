#!/bin/sh
# opentelemetry-instrumentation-celery 0.66b2: after a task that cannot be sent, what comes next belongs to its trace.
#
# The instrumentation starts a span at Celery's signal before_task_publish, makes it the current one, and ends it at
# after_task_publish. Celery 5.7 sends that only when the message was published. With an argument that cannot be serialised,
# or a broker that does not answer, the span stays the current one of its thread: the next web request there, and all that it
# does, becomes a child of a span that never ends and is never exported.
#
# Needs python3 3.10 or later with venv. Takes 10 s. Exits with 0 while the behaviour is as described.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check celery==5.7.0 opentelemetry-instrumentation-celery==0.66b2 \
    opentelemetry-sdk==1.45.2
cat >"$folder/reproduce.py" <<'PYTHON'
import sys

from celery import Celery
from opentelemetry import trace
from opentelemetry.instrumentation.celery import CeleryInstrumentor
from opentelemetry.sdk.trace import TracerProvider

trace.set_tracer_provider(TracerProvider())
CeleryInstrumentor().instrument()
app = Celery("shop", broker="memory://")

@app.task
def pay(invoice):
    pass

try:
    pay.delay(object())
except Exception as error:
    print("not sent:", error)
with trace.get_tracer("web").start_as_current_span("the next request") as request:
    print("its parent:", request.parent)
sys.exit(0 if request.parent else "the behaviour has changed")
PYTHON
"$folder/venv/bin/python" "$folder/reproduce.py"
