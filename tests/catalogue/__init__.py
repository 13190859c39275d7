"""A catalogue of ordinary, correct programs. Every check that actorkit makes of a user's code must accept them all.

The programs follow the manual and common Python idioms, not actorkit's analysis. If a program fails, fix actorkit.

To add a program, put one module or package into ``programs/``. The program ``price_table`` is a short example.

- The entity class has the module's name in CamelCase, such as ``PriceTable``.
- The entity has the command ``record(item, amount)``. Its query ``result`` and its view ``summary`` give one value.
- ``SHOP_PORT`` and ``SHOP_HOST`` differ between processes. Settings may hold them, but no result may depend on them.
- A TOML comment between ``# /// catalogue`` and ``# ///`` ends the module, or the package's ``__init__.py``:

  ``old``, ``new``
      The maintainer's edit, as a replacement of text that occurs once.
  ``file``
      The file of a package to edit, if it is not ``__init__.py``.
  ``environment``
      Variables that the edited release gets, instead of an edit of the text.
  ``before``, ``after``
      The results of ``listing.CALLS`` without and with the edit.

``listing.py`` reads the programs, and ``runner.py`` runs them in one node.
``respelling.py`` writes each program a second time in today's Python, which must give the same results.
"""
