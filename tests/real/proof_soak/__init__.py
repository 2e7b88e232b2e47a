"""A long run with all features in use. Memory, descriptors and threads must stay level."""
