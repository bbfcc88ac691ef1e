"""The rows, with a module for each interface. The name of a row begins with its interface."""
