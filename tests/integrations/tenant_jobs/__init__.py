"""An app whose jobs leave a mark in the schema in which they run, with any package that gives tenants a schema."""
