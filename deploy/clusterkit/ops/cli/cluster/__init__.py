"""The `clusterkit cluster` commands that have a module of their own."""
