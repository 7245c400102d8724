"""Gathers facts about an imported app for its manifest."""
