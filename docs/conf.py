"""Sphinx configuration. ``make docs`` builds the site into build/docs/html."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))

import actorkit

project = "actorkit"
author = "The actorkit authors"
version = release = actorkit.__version__

extensions = ["myst_parser", "docs._ext"]
exclude_patterns = ["_ext"]
myst_heading_anchors = 4
smartquotes = False  # it would turn the "--" of an option into a dash

html_theme = "furo"
html_title = f"actorkit {release}"
html_show_copyright = False
html_copy_source = False
html_search_scorer = str(Path(__file__).parent / "_ext" / "scorer.js")
