"""The write path of a node: the executor that orders writes, their batches, and their admission."""
