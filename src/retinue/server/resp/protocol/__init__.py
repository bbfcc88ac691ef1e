"""The wire format: parsing requests, and encoding replies and numbers."""
