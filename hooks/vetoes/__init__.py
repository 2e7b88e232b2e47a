"""Veto rules, which are evaluated before a write and may reject it."""
