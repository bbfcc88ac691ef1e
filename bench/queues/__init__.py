"""The parts of `bench/jobs.py`: applications of job queues, their stores, the faults and the tally."""
