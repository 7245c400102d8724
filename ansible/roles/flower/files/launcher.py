"""Run Flower's command without `celery`, whose other commands take 7 MiB.

This file is not in the runtime library, so that it can also start the Flower of an older release.
"""

import click
from celery.app.utils import find_app
from celery.bin.base import CLIContext
from flower.command import flower

if __name__ == "__main__":
    context = CLIContext(app=find_app("clusterkit.runtime.app:app"), no_color=True, workdir=None)
    click.Group(commands=[flower]).main(obj=context)
