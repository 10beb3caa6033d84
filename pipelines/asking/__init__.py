"""Phases whose operators ask a model: captions, judges and generated images."""
