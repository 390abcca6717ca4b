"""Actors: their hooks, connections and isolation."""
