"""The masked texts that are stored with a result, because its reader cannot find the task's secrets."""

from __future__ import annotations

from typing import Any

from celery import states
from celery.utils.saferepr import saferepr

from clusterkit.runtime.contract import parameters, size_limits, stored_results
from clusterkit.runtime.contract.attempts import LONGEST_VALUE
from clusterkit.runtime.masking import error_texts, masker


def secrets_of(request: Any) -> masker.Secrets:
    """Return the secrets of the task of ``request``, and those of the task that is storing its state."""
    return masker.secrets(request, (request.get("args"), request.get("kwargs"))) + masker.running.get()


def summary(request: Any, secrets: masker.Secrets) -> dict[str, Any]:
    """Return the fields of `result_extended`, without stamps and with the arguments as short texts."""
    fields = {
        "name": request.get("task"),
        "worker": request.get("hostname"),
        "retries": request.get("retries"),
        "queue": (request.get("delivery_info") or {}).get("routing_key"),
    }
    longest = size_limits.LONGEST_SUMMARY
    for field, header in zip(("args", "kwargs"), masker.from_headers(request), strict=True):
        # Another client library sends no header, and a chain's step that was never sent has none.
        has_header = isinstance(request.get(f"{field}repr"), str)
        whole = header if has_header else saferepr(request.get(field), 2 * longest)
        text = masker.masked(whole, secrets, first=longest)
        fields[field] = text if len(whole) <= longest else f"{text[: longest - 3]}..."
    return fields


def shown(request: Any, meta: dict[str, Any], secrets: masker.Secrets) -> dict[str, dict[str, str]]:
    """Return the field `stored_results.MASKED` for the result ``meta``, or {} if it has no secret."""
    unnamed = _unnamed(request) if meta.get("status") in states.EXCEPTION_STATES else {}
    if not secrets and not unnamed and not masker.has_variables():
        return {}
    result = meta.get("result")
    if isinstance(result, dict) and "exc_type" in result:
        value = stored_results.error_text(result)
    else:
        value = "" if result is None else saferepr(result, 2 * LONGEST_VALUE, maxlevels=0)
    texts = {
        "result": masker.masked(value, secrets, first=LONGEST_VALUE),
        "traceback": error_texts.masked(str(meta.get("traceback") or ""), secrets),
    }
    if isinstance(result, dict) and isinstance(step := result.get("description"), str):  # of a progress bar
        texts["description"] = masker.masked(step, secrets, first=LONGEST_VALUE)
    is_extended = "args" in meta
    if secrets or is_extended or masker.MASK in "".join(texts.values()):
        if request and not isinstance(request.get("argsrepr"), str):
            texts |= {name: text for name, text in summary(request, secrets).items() if name.endswith("args")}
        else:
            args, kwargs = masker.arguments(request, (request.get("args"), request.get("kwargs")))
            texts |= {"args": args, "kwargs": kwargs}
    texts |= unnamed
    is_masked = secrets or unnamed or masker.MASK in "".join(texts.values())
    return {stored_results.MASKED: texts} if is_masked else {}


def _unnamed(request: Any) -> dict[str, str]:
    """Return the texts of the arguments if some have unknown names, as in a dead letter; otherwise {}."""
    task, args, kwargs = map(request.get, ("task", "args", "kwargs"))
    is_map = task in masker.MAPS
    has_values = is_map or args or request.get("argsrepr") not in (None, "", "()", "[]")
    called = masker.mapped_task(kwargs) if is_map else task
    if not has_values or masker.sensitive_parameters(request, called) is not None:
        return {}
    names = ("task", "argsrepr", "kwargsrepr", parameters.HEADER)
    texts = masker.announced({name: request.get(name) for name in names}, (args, kwargs), is_received=True)
    return {"args": texts[0] or ("" if is_map else f"({masker.MASK})"), "kwargs": texts[1]}
