"""One program in each module or package. The docstring of ``tests.catalogue`` has the rules."""
