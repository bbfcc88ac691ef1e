"""Plumbing: what the other packages share, such as settings, files, clocks, processes, ports, host names and TLS.

It may import `errors` and `core`. Its modules are largely independent, so read the one that you need. `settings.py`
declares every setting, and `files.py` changes files so that they survive a power cut.
"""
