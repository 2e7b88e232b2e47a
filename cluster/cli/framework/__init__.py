"""What commands are built from: loading, connecting, files and shared options."""
