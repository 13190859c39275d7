"""A bank in one entity, with past balances and what-ifs. Start reading in rules.py."""
