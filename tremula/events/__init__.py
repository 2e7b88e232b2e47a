"""Events: topics, ids, the stored form, the catalogue of system events, and CloudEvents."""
