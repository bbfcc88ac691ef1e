"""Clusters of other engines that the laboratory starts itself: Valkey, PostgreSQL and etcd."""
