"""Numbered tasks that record their executions."""
