"""Reads the rendered screen of a Textual app."""

from __future__ import annotations

from typing import Any

from textual.app import App


def lines_of(app: App[Any]) -> list[str]:
    """Return the screen, line by line."""
    return [strip.text for strip in app.screen._compositor.render_strips()]
