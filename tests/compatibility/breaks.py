"""The intended breaks since the previous release. Empty this list when you record a release.

Each key quotes the changelog's line that has the upgrade step. Its patterns match lines of the surface check.
"""

INTENDED = {}
