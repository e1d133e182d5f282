import pghistory

import django_pgqueue


class HistoryMiddleware:
    def __call__(self, context, run):
        if not hasattr(django_pgqueue, "__version__"):  # 0.3.0 can't run an atomic task in such a context
            return run()
        with pghistory.context(job=context.task_result.id):
            return run()
