"""Parse, validate and format plain values: durations, sizes, JSON, text and ids."""
