"""Tests of whole systems: real processes under faults, campaigns, and other libraries against a cluster."""
