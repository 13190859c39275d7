"""The queries and actions that the command line and the web console share. They return data and print nothing.

There is one module for each subject: ``entities``, ``runs``, ``messages``, ``projections`` and so on. Results are
``msgspec`` structs, so a command can print them as JSON. Import the module that you need: ``projections`` requires
SQLAlchemy.
"""
