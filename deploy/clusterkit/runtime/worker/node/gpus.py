"""Gives each process of a prefork pool one of the node's GPUs, through ``$CUDA_VISIBLE_DEVICES``.

The GPU follows from the process's index. billiard gives a new process the lowest free index, and frees an
index only when its process has exited, so a replacement gets its predecessor's GPU after the memory is freed.
"""

from __future__ import annotations

import os

from celery import signals
from celery.utils.log import current_process_index, get_logger

from clusterkit.runtime.core.config.profiles import GPUS_VARIABLE

logger = get_logger(__name__)


def attach() -> None:
    """Assign GPUs in pool processes. Call this before importing the app, so that its handlers run later."""
    # CUDA numbers only the GPUs that a process can open. The app's own list may name MIG instances.
    own = os.environ.get("CUDA_VISIBLE_DEVICES")
    gpus = [str(index) for index in range(int(os.environ[GPUS_VARIABLE]))] if own is None else own.split(",")

    def assign(**_: object) -> None:
        if (index := current_process_index(base=0)) is not None:  # the solo pool sends the signal too
            os.environ["CUDA_VISIBLE_DEVICES"] = gpu = gpus[index % len(gpus)]
            logger.info("pool process %d has CUDA_VISIBLE_DEVICES=%s", os.getpid(), gpu)

    if gpus:
        signals.worker_process_init.connect(assign, weak=False)
