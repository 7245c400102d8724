"""The broker and the result store: permissions, certificates and existing servers."""
