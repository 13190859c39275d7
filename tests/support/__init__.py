"""Servers, programs and helpers that the tests of several packages share."""
