"""Runs the history's recorder as a thread of Flower, and reports its health."""

from __future__ import annotations

import json
from pathlib import Path

from flower.views import BaseHandler
from tornado import web

from clusterkit.runtime.monitor.history import schema
from clusterkit.runtime.monitor.history.recorder import Recorder


def start(options: Path) -> Recorder:
    """Start a recorder with the keyword arguments in the JSON file ``options``."""
    from clusterkit.runtime.app import app  # noqa: PLC0415 - the import needs a cluster file

    recorder = Recorder(app.connection_for_read(), Path(schema.FILE), **json.loads(options.read_bytes()))
    recorder.start()
    return recorder


class RecorderHealth(BaseHandler):
    """Answers `cluster status`."""

    def initialize(self, recorder: Recorder) -> None:
        """Store the recorder."""
        self._recorder = recorder

    @web.authenticated
    def get(self) -> None:
        """Send `{"problem": TEXT, "remark": TEXT}`. The texts are empty if all is well."""
        self.write({"problem": self._recorder.problem(), "remark": self._recorder.period.remark})
