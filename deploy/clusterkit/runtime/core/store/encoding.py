"""Keeps every stored result readable as JSON, whatever the app's `result_serializer`.

With another serializer, a stored value is a JSON preview plus the exact value in the app's format. Flower,
the dead-letter notifier and the `clusterkit` command read only the preview, so they never unpickle.
"""

from __future__ import annotations

import base64
import contextlib
import json
from typing import Any, Final

from celery.utils.serialization import get_pickled_exception
from kombu import serialization
from kombu.utils import json as kombu_json
from kombu.utils.encoding import ensure_bytes, safe_repr

from clusterkit.runtime.compat.app import numpy_types
from clusterkit.runtime.contract import stored_results
from clusterkit.runtime.core.store.chords import ChordBackend

#: Levels of containers that a preview keeps around a value that is not JSON. This also breaks cycles.
_DEPTH: Final = 4


def _loads_any_type(text: bytes | str) -> Any:
    def decoded(fields: dict[str, Any]) -> Any:
        try:
            return kombu_json.object_hook(fields)
        except Exception:  # noqa: BLE001 - the app may also have its own form of a type that kombu knows
            return fields

    return json.loads(text, object_hook=decoded)


class EncodingBackend(ChordBackend):
    """The part of the result backend that serializes values."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options | {"serializer": "json", "accept": ["json"]})
        self._app_serializer: str = self.app.conf.result_serializer
        if vars(self).get("compression"):  # new in Celery 5.7
            self.compression = stored_results.COMPRESSION

    def encode(self, data: Any) -> Any:
        """Return ``data`` in its stored form. Raise kombu's `EncodeError` if the app's serializer fails."""
        if self._app_serializer == "json":
            return super().encode(data)
        fields = self.preview(data if isinstance(data, dict) else {stored_results.PREVIEW: data})
        if isinstance(data, dict):  # the arguments came in the message's format, which may have other types
            data = {name: value for name, value in data.items() if name not in {"args", "kwargs"}}
        content_type, encoding, exact = serialization.dumps(data, self._app_serializer)
        text = base64.b64encode(ensure_bytes(exact)).decode()
        return super().encode({**fields, stored_results.EXACT: [content_type, encoding, text]})

    def decode(self, payload: Any) -> Any:
        """Deserialize a value from the result store.

        If the value was written with a serializer other than JSON or this app's `result_serializer`, return
        the JSON approximation (preview) that is stored with it. A tool has none of the app's code, so it
        leaves a value of a type that the app has registered in its stored form.
        """
        is_tool = payload is not None and hasattr(self.app, "clusterkit_tool")
        loads = _loads_any_type if is_tool else super().decode
        return stored_results.decode(payload, self._app_serializer, loads)

    def preview(self, value: Any, depth: int = _DEPTH) -> Any:
        """Return ``value`` with a `repr` in place of each part that JSON cannot represent."""
        # An array's bytes would double the size of the stored result.
        with contextlib.suppress(TypeError, ValueError, RecursionError), numpy_types.unregistered():
            kombu_json.dumps(value)
            return value
        if isinstance(value, BaseException):
            value = self.prepare_exception(value, "json")
        if depth and isinstance(value, dict):
            return {str(key): self.preview(item, depth - 1) for key, item in value.items()}
        if depth and isinstance(value, (list, tuple)):
            return [self.preview(item, depth - 1) for item in value]
        return safe_repr(value)

    def prepare_value(self, result: Any) -> Any:
        """Convert a task's return value to a serializable form. With pickle, return the value unchanged."""
        return result if self._app_serializer == "pickle" else super().prepare_value(result)

    def prepare_exception(self, exc: Any, serializer: str | None = None) -> Any:
        """Convert an exception to a form that ``serializer`` (default: `result_serializer`) can encode."""
        prepared = super().prepare_exception(exc, serializer or self._app_serializer)
        if isinstance(prepared, dict) and self._app_serializer != "json":  # `encode` accepted more than JSON
            prepared["exc_message"] = self.preview(prepared["exc_message"])
        return prepared

    def exception_to_python(self, exc: Any) -> Any:
        """Rebuild a stored exception. With pickle, also unwrap Celery's `UnpickleableExceptionWrapper`."""
        is_pickled = self._app_serializer == "pickle"
        return super().exception_to_python(get_pickled_exception(exc) if is_pickled else exc)
