"""The output of an experiment's run: its folder, tables, plots and HTML page.

Begin with `folder.py`, which has the record of a run. `text.py` formats it for a terminal, and `page.py` as HTML.
"""
