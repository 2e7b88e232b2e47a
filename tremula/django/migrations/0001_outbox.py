"""Create the outbox's tables, with the same statements as in programs without Django."""

from django.db import migrations

from tremula.django.tables import create_tables, drop_tables


class Migration(migrations.Migration):
    atomic = False  # MySQL cannot create tables in a transaction
    operations = (migrations.RunPython(create_tables, drop_tables),)
