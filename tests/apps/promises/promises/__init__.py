"""Tasks for testing the guarantees in docs/promises.md."""
