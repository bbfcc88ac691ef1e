"""Systems under test, one module each: installation, configuration, startup and load."""
