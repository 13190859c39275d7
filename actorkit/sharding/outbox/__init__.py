"""Delivery of messages and reminders (the transactional outbox), and the SQL inbox.

A command stores its messages and reminders in the same transaction as its events. Start reading at ``relay``.

- ``relay``: reads the messages and reminders that are due, delivers them in order, and retries failures.
- ``relays``: one relay for each partition of the journal.
- ``inbox``: turns the commands that other programs insert with SQL into such messages.

The receiving entity unpacks a delivery in ``actorkit.persistence.messages``, and each store keeps the rows in its own
``outbox`` module.
"""
