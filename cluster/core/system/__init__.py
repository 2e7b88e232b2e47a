"""What all layers need from their host: threads, logs, files, the terminal and the manual."""
