"""A metered AI-agent service. README.md says how to run it and where to start reading."""
