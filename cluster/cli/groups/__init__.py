"""Commands for consumer groups, their dead letters and their replays."""
