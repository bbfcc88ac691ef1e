"""A node on a machine of its own: its home directory, its process, and how it founds or joins a cluster."""
