"""Connections: reading requests, starting them in order, and sending their replies. Start at `connection.py`."""
