"""All guesses at what job libraries do. Other code uses them only through `workers.py`."""
