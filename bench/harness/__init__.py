"""What the commands share: a prepared environment, probes of a server, results and plots."""
