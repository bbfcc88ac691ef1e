"""Redis's own view of replication: `WAIT`, Sentinel, and PSYNC for Redis and Valkey replicas."""
