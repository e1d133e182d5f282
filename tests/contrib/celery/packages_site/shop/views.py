from .tasks import app

urlpatterns = []


@app.task(name="in_views")
def in_views():
    return "found"
