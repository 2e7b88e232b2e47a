"""The past values of keys, for watches and reads at a revision."""
