"""The live page and its data.

`page/` is the page: plain JavaScript modules without a build step. `assets.py` locates them. `feed.py` publishes the
events of `events.py` to its viewers. While it has any, `traces.py` is the node's `WriteObserver`; at all other times
the write path does not call this package. The view of the data, `page/data.js`, polls `server/http/browsing.py`
instead.
"""
