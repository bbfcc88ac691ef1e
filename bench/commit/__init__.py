"""The systems, workloads and timeline of `bench/one_commit.py`. `bench/http_cost.py` shares its rounds."""
