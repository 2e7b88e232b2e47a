"""Views of an application, derived from definitions and the log (ADR 0105)."""
