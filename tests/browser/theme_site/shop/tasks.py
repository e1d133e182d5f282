from django_pgqueue import task


@task
def send_receipt(order_id, email=""):
    pass
