"""Publishing options: deduplication, expected revisions, delays and replies."""
