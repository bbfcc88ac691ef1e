"""The driver of the core, and what it keeps in step with it: the store, the links, the members and the clock."""
