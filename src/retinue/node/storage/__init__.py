"""Durable storage: a node's log, checkpoints and hard state in one SQLite file."""
