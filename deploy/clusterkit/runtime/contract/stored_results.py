"""The form of results, saved groups and chord parts in the result store. Every reader uses `decode`.

A value is JSON. With a `result_serializer` other than JSON, that JSON is a preview, and has the exact value
in one more field. With `result_compression`, the JSON is compressed as by Celery 5.7.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Callable
from typing import Any, Final

from kombu import compression, serialization

#: The field with the exact value: its content type, its content encoding and its bytes in Base64.
EXACT: Final = "clusterkit-exact"
#: The field with the preview of a value that is not a dict, such as a chord's part.
PREVIEW: Final = "clusterkit-preview"
#: The field with the texts that pages show in place of other fields, if the task has secrets (`masking`).
MASKED: Final = "clusterkit-masked"
#: The method for every `result_compression`. Flower and the command lack the packages of some others.
COMPRESSION: Final = "gzip"
#: Starts a compressed value. The method's content type and a zero byte follow.
_COMPRESSED: Final = b"\x00celery-compressed\x00"


def decode(stored: bytes | str, serializer: str = "", loads: Callable[[Any], Any] = json.loads) -> Any:
    """Return a ``stored`` value: the exact one if ``serializer`` has written it, otherwise its preview.

    ``loads`` parses the JSON. Without ``serializer``, nothing is unpickled.

    Raises:
        ValueError: the value cannot be decompressed. ``loads`` raises its own errors.
    """
    if isinstance(stored, bytes) and stored.startswith(_COMPRESSED):
        method, _, body = stored.removeprefix(_COMPRESSED).partition(b"\x00")
        try:
            stored = compression.decompress(body, method.decode())
        except Exception as error:  # each method has its own errors
            raise ValueError(f"cannot decompress a result in {method!r}: {error!r}") from error
    data = loads(stored)
    if not isinstance(data, dict) or EXACT not in data:
        return data
    content_type, encoding, text = data.pop(EXACT)
    if content_type != serialization.registry.name_to_type.get(serializer):
        return data.get(PREVIEW, data)
    exact = serialization.loads(base64.b64decode(text), content_type, encoding, accept=[content_type])
    return exact if PREVIEW in data else data | exact


def error_text(error: dict[str, Any]) -> str:
    """Return an exception in Celery's stored form like its ``repr``."""
    message = error.get("exc_message")
    arguments = message if isinstance(message, (list, tuple)) else [message]
    return f"{error['exc_type']}({', '.join(map(repr, arguments))})"
