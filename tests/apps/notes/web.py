"""Stores the body of each request as an upload, and replies with the id of the task that saves it."""

import uuid
from wsgiref.simple_server import make_server
from wsgiref.types import StartResponse, WSGIEnvironment

from notes import UPLOADS, save


def application(request: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
    upload = UPLOADS / uuid.uuid4().hex
    upload.write_bytes(request["wsgi.input"].read(int(request["CONTENT_LENGTH"])))
    result = save.delay(upload.name)
    start_response("202 Accepted", [])
    return [f"{result.id}\n".encode()]


make_server("", 8000, application).serve_forever()
