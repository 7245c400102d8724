"""Masks a stored message for a reader that lacks the task's code.

Any positional argument may be a secret, so those of a task with unknown parameters are all hidden. A
``payload`` is a decoded JSON body, and ``recorded`` has the parameters of the releases' tasks by name.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from clusterkit.runtime.contract import parameters
from clusterkit.runtime.masking import hidden_arguments, masker, previews
from clusterkit.runtime.masking.masker import MASK

#: The headers with the texts of the positional and the keyword arguments.
ARGUMENT_HEADERS: Final = ("argsrepr", "kwargsrepr")


class Shown:
    """The parts of one message, masked. Accepts any ``headers`` and ``payload``."""

    def __init__(self, headers: dict[str, Any], payload: Any, recorded: Mapping[str, str]) -> None:
        if isinstance(payload, dict):  # message protocol 1
            headers = {"task": payload.get("task"), **headers}
        self._headers, self._payload, self._recorded = headers, payload, recorded
        args, kwargs = _parts(payload)
        self._name(task := headers.get("task"))
        mapped = masker.mapped_task(kwargs) if task in masker.MAPS else None
        self._name(mapped)
        #: The values that a name identifies as secrets.
        self.recognized = masker.secrets(self._headers, payload)
        unnamed = [args] if self._sensitive(task) is None else []
        unnamed += [kwargs.get("it")] if mapped and self._sensitive(mapped) is None else []
        #: Those, and the positional values of unknown parameters.
        self.secrets = self.recognized + masker.values_of(unnamed)

    def _name(self, task: object) -> None:
        """Add the recorded parameters of ``task`` to the headers, unless the message has its own."""
        is_recorded = isinstance(task, str) and task in self._recorded
        if is_recorded and masker.sensitive_parameters(self._headers, task) is None:
            line = parameters.to_header({str(task): self._recorded[str(task)]})
            own = self._headers.get(parameters.HEADER) or ""
            self._headers = self._headers | {parameters.HEADER: f"{own}\n{line}"}

    def _sensitive(self, task: object) -> masker.Sensitive | None:
        self._name(task)
        return masker.sensitive_parameters(self._headers, task)

    def texts(self) -> tuple[str, str]:
        """Return what is shown for the `ARGUMENT_HEADERS`."""
        args, kwargs = masker.announced(self._headers, self._payload, is_received=True)
        has_args, has_kwargs = map(self._headers.get, ARGUMENT_HEADERS)
        return args or (f"({MASK})" if has_args else ""), kwargs or (f"{{{MASK}}}" if has_kwargs else "")

    def payload(self) -> Any:
        """Return the masked payload, which must not be nested too deeply for recursion."""
        payload, task = self._payload, self._headers.get("task")
        if isinstance(payload, dict):
            return self.value(payload)
        if not isinstance(payload, list) or not payload:
            return payload and MASK
        call = self._call(task, *_parts(payload), self._headers)
        return [*call[: len(payload)], *(self._keywords(part) for part in payload[len(call) :])]

    def _call(self, task: object, args: Any, kwargs: Any, options: Any) -> list[Any]:
        texts = [options.get(name) if isinstance(options, dict) else None for name in ARGUMENT_HEADERS]
        shown = MASK if hidden_arguments.mask(kwargs, texts[1]) else self._keywords(kwargs)
        if isinstance(shown, dict) and (sensitive := self._sensitive(task)):
            shown |= dict.fromkeys(sensitive.keywords(kwargs), MASK)
        if task in masker.MAPS and isinstance(shown, dict) and isinstance(items := kwargs.get("it"), list):
            mapped = masker.mapped_task(kwargs)
            shown["it"] = [
                self._positional(mapped, [item])[0]
                if task == "celery.map"
                else self._positional(mapped, item)
                for item in items
            ]
        return [MASK if hidden_arguments.mask(args, texts[0]) else self._positional(task, args), shown]

    def _positional(self, task: object, args: Any) -> Any:
        if not isinstance(args, list):
            return args and MASK
        sensitive = self._sensitive(task) or masker.Sensitive(rest=0)  # any unknown parameter may be a secret
        return [MASK if sensitive.has_position(at) else self.value(item) for at, item in enumerate(args)]

    def _keywords(self, value: Any) -> Any:
        return self.value(value) if isinstance(value, dict) else value and MASK

    def value(self, value: Any) -> Any:
        """Return a JSON value of the message, masked. It may contain the signatures of other tasks."""
        if isinstance(value, list):
            if previews.is_pair(value) and masker.is_sensitive(value[0]):
                return [value[0], MASK]
            return list(map(self.value, value))
        if not isinstance(value, dict):
            return masker.masked(value, self.secrets) if isinstance(value, str) else value
        own = {}
        if "args" in value:
            call = self._call(value.get("task"), value["args"], value.get("kwargs"), value.get("options"))
            own = dict(zip(("args", "kwargs"), call, strict=True))
        return {
            key: own[key] if key in own else MASK if masker.is_sensitive(key) else self.value(item)
            for key, item in value.items()
        }


def _parts(payload: Any) -> tuple[Any, Any]:
    if isinstance(payload, dict):
        return payload.get("args"), payload.get("kwargs")
    args, kwargs, *_ = [*payload[:2], None, None] if isinstance(payload, list) else [None, None]
    return args, kwargs
