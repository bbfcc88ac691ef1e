"""What a running node reports of itself and its cluster."""
