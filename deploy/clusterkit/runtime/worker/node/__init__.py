"""Manages the worker node as a whole: control commands, shutdown, sizing, prefetch and reporting."""
