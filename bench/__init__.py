"""The benchmarks, in one folder per subject. ``README.md`` has their results."""
