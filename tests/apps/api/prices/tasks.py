"""The Celery app and its tasks."""

import httpx
from celery import Celery

from prices.settings import settings

app = Celery("prices")

supplier = httpx.Client(
    base_url=str(settings.supplier),
    headers={"Authorization": f"Bearer {settings.supplier_key.get_secret_value()}"},
    timeout=settings.timeout,
)


@app.task
def price(product: str) -> float:
    """Fetch the price of a product from the supplier."""
    answer = supplier.get(f"/{product}")
    if answer.status_code == httpx.codes.NOT_FOUND:
        raise LookupError(f"the supplier has no {product}")
    return float(answer.raise_for_status().text)
