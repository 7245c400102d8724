"""A FastAPI project that fetches prices from a supplier. `tasks.py` marks the line added for clusterkit."""
