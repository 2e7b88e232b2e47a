"""One application, with its deploys and operators, over 40 skipped days."""
