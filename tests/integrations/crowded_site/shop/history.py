import pghistory


class HistoryMiddleware:
    def __call__(self, context, run):
        with pghistory.context(job=context.task_result.id):
            return run()
