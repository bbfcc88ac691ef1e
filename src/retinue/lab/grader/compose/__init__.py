"""Other people's Compose projects: read one, and run a rewritten copy of it that cannot collide with anything."""
