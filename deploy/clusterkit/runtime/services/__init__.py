"""Entry points only. Service definitions and exports contain these names, so none may change."""
