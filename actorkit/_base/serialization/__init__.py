"""Serialization of the user's types as MessagePack, and the checks that keep stored data readable.

This package knows nothing of entities or stores, and does no I/O. Start reading at ``encoding``.

Values:

- ``encoding``: encodes the values of a declared type, and rejects those that would be read back differently.
- ``values``: compares a value with its decoded copy, and gives equal values equal bytes for digests.
- ``codec``: the encoder and decoder of a type. ``zones`` adds time zones, and ``containers`` those of ``collections``.
- ``annotations``: reads a user's annotations, and looks through aliases, unions and generic bases.
- ``signatures``: binds, encodes and digests the arguments of a handler.
- ``varying_defaults``: recognizes the digest of a call after a default such as ``date.today`` has changed.
- ``untyped``: encodes values that have no declared type.
- ``public_json``: the JSON that an ``Api`` or a Kafka topic shows.
- ``sealed``: the type of encrypted personal values.

States:

- ``plain``: the definition of plain data, and a bounded walk over it.
- ``comparison``: compares plain data without trusting the user's ``__eq__``.

Pydantic:

- ``models``: the stored layout of a model, and the hooks that msgspec calls for it.
- ``model_types``: rewrites annotations that contain models, so that msgspec accepts them.
- ``checks``: has Pydantic validate a value outside a model. ``metadata`` finds the checks in a type, and ``adapters``
  describes the type to Pydantic.
- ``accepted``: remembers decoded records, so that a program can pass them on without a second validation.
- ``given``: the hash of a call's arguments before their validation.
- ``union_members``: tells models with equal fields apart in the digest of a call.
- ``shapes``: preserves the types of the values in a model's ``Any`` fields.

Changes of the code:

- ``schemas``: describes an event class, and checks that it is compatible with a stored schema.
- ``renames``: finds the ``added`` fields that may be stored fields under a new name.
- ``exchange``: checks and converts an argument, reply or presence value that another release has written.
- ``marks``: the keys that ``exchange`` adds to such a value.
- ``call_schemas``: compares the types that two releases declare for a call.
"""
