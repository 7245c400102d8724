"""What is built or fetched here and carried to hosts."""
