"""Sphinx configuration. ``make docs`` builds the site into build/docs/html."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))

import actorkit

project = "actorkit"
author = "The actorkit authors"
version = release = actorkit.__version__

extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon", "docs._ext"]
exclude_patterns = ["_ext"]
myst_heading_anchors = 4
smartquotes = False  # it would turn the "--" of an option into a dash
default_role = "code"

autodoc_member_order = "bysource"
autodoc_inherit_docstrings = False
napoleon_use_ivar = True
add_module_names = False
python_maximum_signature_line_length = 130
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_title = f"actorkit {release}"
html_show_copyright = False
html_copy_source = False
html_domain_indices = False
html_search_scorer = str(Path(__file__).parent / "_ext" / "scorer.js")
