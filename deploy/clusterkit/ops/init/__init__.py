"""`clusterkit init`: inspect an app's repository and write its inventories."""
