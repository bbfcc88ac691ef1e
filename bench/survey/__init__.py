"""The parts of `bench/features.py`: its rows, the processes that run them, their rounds and their table."""
