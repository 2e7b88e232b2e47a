"""Record the models of the tables that the first migration has created."""

from django.db import migrations, models

_OPTIONS = {"abstract": False, "base_manager_name": "objects", "default_permissions": ()}
_IDS = {
    "Outbox": models.BigAutoField(primary_key=True, serialize=False),
    "Inbox": models.CharField(primary_key=True, serialize=False, max_length=255),
}


class Migration(migrations.Migration):
    dependencies = (("tremula", "0001_outbox"),)
    operations = (
        migrations.SeparateDatabaseAndState(
            state_operations=[
                migrations.CreateModel(name, [("id", field)], options=_OPTIONS)
                for name, field in _IDS.items()
            ]
        ),
    )
