"""`actorkit diff`: replays a journal with two revisions of the user's code, and reports where they disagree.

Start with `comparing.py`. Each revision runs in a process of its own (`worker.py`), which `revision.py` starts.
"""
