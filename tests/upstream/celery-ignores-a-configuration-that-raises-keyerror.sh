#!/bin/sh
# Celery 5.7.0: a KeyError in a configuration module is mistaken for a missing setting.
#
# Celery imports the module of `config_from_object` during the first read of a setting. Here the module sets a time zone,
# and then reads an environment variable that is not set. No error names that variable, and two of three reads succeed.
#
# Seen: {'finalize': True, 'get': None, 'attribute': "'Settings' object has no attribute 'task_serializer'"}
#
# Needs python3 with venv, and no server. Exits with 0 while the behaviour is as described.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check celery==5.7.0 kombu==5.7.0

cat >"$folder/configuration.py" <<'PYTHON'
import os

timezone = "Europe/Berlin"
result_backend = os.environ["FINDING_RESULT_URL"]
PYTHON
cat >"$folder/reproduce.py" <<'PYTHON'
import sys
from celery import Celery

app = Celery("finding")
app.config_from_object("configuration")
seen = {"finalize": app.conf.finalize() is app.conf, "get": app.conf.get("timezone")}
try:
    seen["attribute"] = app.conf.task_serializer
except AttributeError as error:
    seen["attribute"] = str(error)
print(seen)
expected = [True, None, "'Settings' object has no attribute 'task_serializer'"]
sys.exit(0 if list(seen.values()) == expected else "the behaviour has changed")
PYTHON
"$folder/venv/bin/python" "$folder/reproduce.py"
