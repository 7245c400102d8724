#!/bin/sh
# gevent 26.9.0 with opentelemetry-sdk 1.46.2: when a program is started, other greenlets run in its process, too.
#
# gevent's subprocess forks in Python, so the child calls what was given to os.register_at_fork. OpenTelemetry starts a thread
# there and waits for it. Under gevent to wait is to let every greenlet that is ready run: in the child, before it has become
# the program, with all the parent's files and sockets. Each then runs in the parent as well.
#
# Seen: "without OpenTelemetry: parent" and "with OpenTelemetry: child parent".
#
# Needs python3 3.10 or later with venv. Takes 10 s. Exits with 0 while the behaviour is as described.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check gevent==26.9.0 opentelemetry-sdk==1.46.2
cat >"$folder/reproduce.py" <<'PYTHON'
from gevent import monkey

monkey.patch_all()

import os
import subprocess
import sys

import gevent
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, ConsoleSpanExporter

if sys.argv[1] == "with":
    provider = TracerProvider()
    provider.add_span_processor(BatchSpanProcessor(ConsoleSpanExporter()))
parent = os.getpid()
greenlet = gevent.spawn(lambda: os.write(1, b"parent\n" if os.getpid() == parent else b"child\n"))
subprocess.run(["true"], check=True)
greenlet.join()
PYTHON
without=$("$folder/venv/bin/python" "$folder/reproduce.py" without | sort | xargs)
with=$("$folder/venv/bin/python" "$folder/reproduce.py" with | sort | xargs)
echo "without OpenTelemetry: $without"
echo "with OpenTelemetry: $with"
[ "$without" = parent ] && [ "$with" = "child parent" ] || { echo "the behaviour has changed" >&2; exit 1; }
