"""Delivery of messages and reminders (the transactional outbox), and the SQL inbox.

A command stores its messages in the same transaction as its events. ``relay`` reads them back and delivers them; start
there. ``inbox`` turns commands that other programs insert with SQL into such messages. The receiving entity unpacks a
delivery in ``actorkit.persistence.messages``, and each store keeps the rows in its own ``outbox`` module.
"""
