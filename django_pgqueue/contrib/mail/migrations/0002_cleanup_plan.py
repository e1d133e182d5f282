from django_pgqueue.migrations._operations import QueueMigration, RunPostgreSQL

# The tables are usually empty when they are analyzed. Until the next ANALYZE, each sent message of a mailing would then
# read all its deliveries. Changing a function locks no table.
USE_INDEXES_SQL = "ALTER FUNCTION pgqueue_mail_delete_message SET enable_seqscan = off"
RESET_SQL = "ALTER FUNCTION pgqueue_mail_delete_message RESET enable_seqscan"


class Migration(QueueMigration):
    dependencies = [("django_pgqueue_mail", "0001_initial")]

    operations = [RunPostgreSQL([USE_INDEXES_SQL], [RESET_SQL])]
