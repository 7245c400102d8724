"""A Celery app whose task copies an uploaded file into PostgreSQL. It does not mention clusterkit."""

import os
from pathlib import Path

import pg8000
from celery import Celery

UPLOADS = Path("/srv/uploads")

app = Celery("notes", broker="redis://redis")


@app.task
def save(name: str) -> None:
    upload = UPLOADS / name
    with pg8000.connect("postgres", host=os.environ["DATABASE_HOST"]) as database:
        database.cursor().execute("INSERT INTO notes VALUES (%s)", [upload.read_text()])
        database.commit()
    upload.unlink()
