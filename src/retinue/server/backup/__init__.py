"""Backups: the file format (`format.py`), reading and saving files, and restoring one into a data directory."""
