"""A Django application with a task backend, its worker and the outbox (docs/guides/django.md)."""
