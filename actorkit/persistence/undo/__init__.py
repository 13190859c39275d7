"""Undoes the events of a call that fails or is aborted, at a cost that does not depend on the size of the state.

``instrumenting`` compiles a second form of each ``@applies`` method, which reports every change just before it makes
it. That form does the same as the original, to the same objects. ``log`` keeps the inverse of each change. ``purity``
checks that the other code of a call, such as its handler, changes nothing. ``ordering`` checks that no code sees
the order of a dict. Outside of this package, ``undo_policy`` decides which calls get a log.

Whatever the log cannot reverse exactly makes it incomplete, and the entity is then recovered from the journal.
"""
