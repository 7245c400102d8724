"""Celery's default log formats name the running task."""

from __future__ import annotations

import io
import logging

import pytest
from celery import Celery
from celery.app.defaults import DEFAULT_PROCESS_LOG_FMT, DEFAULT_TASK_LOG_FMT
from celery.app.log import TaskFormatter
from celery.utils.log import ColorFormatter

from clusterkit.runtime.compat.worker import log_formats


@pytest.mark.parametrize(
    ("formatter", "endings"),
    [
        (
            ColorFormatter(DEFAULT_PROCESS_LOG_FMT),
            ["] pay[a7]: paying", "] pay[a7]: mailing", "] idle"],
        ),
        (TaskFormatter(DEFAULT_TASK_LOG_FMT), ["] pay[a7]: paying", "] mail[a7]: mailing", "[???]: idle"]),
        (ColorFormatter("[own] %(message)s"), ["[own] paying", "[own] mailing", "[own] idle"]),
    ],
)
def test_text_names_the_running_task_unless_the_app_has_its_own_format(
    formatter: logging.Formatter, endings: list[str]
) -> None:
    app, logger = Celery("unit", broker="memory://", set_as_current=False), logging.Logger("shop")  # noqa: LOG001
    logger.addHandler(handler := logging.StreamHandler(file := io.StringIO()))
    handler.setFormatter(formatter)
    log_formats.patch_log_formats()

    @app.task(name="mail", shared=False)
    def mail() -> None:
        logger.info("mailing")

    @app.task(name="pay", shared=False)
    def pay() -> None:
        logger.info("paying")
        mail()

    pay.apply(task_id="a7", throw=True)
    logger.info("idle")
    written = file.getvalue().splitlines()
    assert [line[-len(ending) :] for line, ending in zip(written, endings, strict=True)] == endings
