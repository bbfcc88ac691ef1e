"""`retinue lab advice`: what each write quorum would cost on a running cluster."""
