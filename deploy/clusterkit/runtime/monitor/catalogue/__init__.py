"""The catalogue of a running cluster's problems. The status, the doctor, Flower and the alerts render it.

A fact is an observation, in a type of its own. An entry turns facts into findings, and names its remedy, its
alert and the symptoms that it explains. Each consumer evaluates the entries whose facts it could observe.
Every module of this package is imported, so a new subject needs only a module with entries.
"""

from __future__ import annotations

import importlib
import pkgutil

from clusterkit.runtime.monitor.catalogue.model import ENTRIES, Facts, Finding, Severity, diagnose

__all__ = ["ENTRIES", "Facts", "Finding", "Severity", "diagnose"]

for _module in pkgutil.iter_modules(__path__):
    importlib.import_module(f"{__name__}.{_module.name}")
