"""The workloads of `bench/lockstep.py`: what its clients send in each round, and the replies that they expect."""
