"""The load generator: a C program, and the module that builds and runs it."""
