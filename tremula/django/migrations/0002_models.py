"""Record the models of the tables that the first migration has created, and update the trigger."""

from django.db import migrations, models

from tremula.django.tables import create_tables

_OPTIONS = {"abstract": False, "base_manager_name": "objects", "default_permissions": ()}
_IDS = {
    "Outbox": models.BigAutoField(primary_key=True, serialize=False),
    "Inbox": models.CharField(primary_key=True, serialize=False, max_length=255),
}


class Migration(migrations.Migration):
    dependencies = (("tremula", "0001_outbox"),)
    atomic = False  # MySQL cannot create tables in a transaction
    operations = (
        migrations.RunPython(create_tables, migrations.RunPython.noop),
        migrations.SeparateDatabaseAndState(
            state_operations=[
                migrations.CreateModel(name, [("id", field)], options=_OPTIONS)
                for name, field in _IDS.items()
            ]
        ),
    )
