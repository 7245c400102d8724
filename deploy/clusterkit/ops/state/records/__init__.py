"""What commands record about a cluster, such as its releases and its drained hosts."""
