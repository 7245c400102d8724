"""The store's models."""

from typing import ClassVar

from django.db import models


class Order(models.Model):
    """An order; it is shipped by a task."""

    product = models.CharField(max_length=100)
    shipped = models.BooleanField(default=False)

    class Meta:
        """Model options."""

        ordering: ClassVar = ["pk"]

    def __str__(self) -> str:
        return str(self.product)
