"""The event loop and the threads in which `async def` tasks run."""
