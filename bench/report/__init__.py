"""Figures 3 and 4 of a report on event sourcing with Ray, measured again for actorkit, Ray and plain Python.

``python -m bench.report --output FILE.json`` measures, and ``section.section`` renders that file as Markdown.
Start reading in ``workloads``, which defines the requests, and ``driver``, which times them.
"""
