"""Set up and run a cluster in production: its files, its initial settings, and systemd."""
