"""The text that commands read and print: tables, JSON, times, quantities and errors."""
