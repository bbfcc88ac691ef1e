"""A running node: the driver of the core, the executor, and the API that the HTTP and Redis servers call."""
