"""The parts of `bench/jobs.py` and `bench/full_store.py`: applications of job queues, stores, faults and tallies."""
