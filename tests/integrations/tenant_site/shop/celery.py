from celery import Celery

app = Celery(broker="pgqueue://")


@app.task
def note_order(note):
    from .models import Order

    Order.objects.create(note=note)
