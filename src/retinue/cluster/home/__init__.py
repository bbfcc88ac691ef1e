"""A node on a machine of its own: its home directory, its process, and how it bootstraps or joins a cluster.

Begin with `Home` in `files.py`.
"""
