"""Servers that others wrote, whose HTTP API the laboratory must discover."""
