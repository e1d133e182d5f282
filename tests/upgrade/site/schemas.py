"""Migrate up to the migration in the first argument and back. Print, as JSON, the second one's rows after each step."""

import json
import sys

import django
from django.db import connection
from django.db.migrations.executor import MigrationExecutor

last, query = sys.argv[1:]
steps = {}


def record(action, migration=None, fake=False):
    if action in ("apply_success", "unapply_success"):
        with connection.cursor() as cursor:
            cursor.execute(query, {"schema": "public"})
            steps[f"{action} {migration.name}"] = {name: definition for name, _, definition in cursor}


django.setup()
for target in (last, None):
    MigrationExecutor(connection, record).migrate([("django_pgqueue", target)])
print(json.dumps(steps))
