"""Mixtures, which pack the tokens of several datasets together."""
