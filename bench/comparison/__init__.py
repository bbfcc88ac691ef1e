"""The parts of `bench/peers.py`: the goals, and the rounds that measure them."""
