"""The one masker, which hides secrets in events, the history, pages, the audit log and commands."""
