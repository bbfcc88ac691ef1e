"""Output of an experiment run: its folder, tables, plots and HTML page."""
