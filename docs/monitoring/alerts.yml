# Rules for Prometheus about the metrics of django_pgqueue: see docs/monitoring.md.
groups:
  - name: django_pgqueue
    rules:
      - alert: DeadLetter
        expr: time() - pgqueue_last_dead_letter_timestamp_seconds < 600
        labels:
          severity: warning
        annotations:
          summary: "A job in the queue {{ $labels.queue }} has failed for good"
          description: "Look at Dead letters by cause in the admin. Fix the cause, then requeue."

      - alert: QueueNotServed
        expr: pgqueue_due_jobs > 0 and on (instance, job, queue) pgqueue_slots == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "Nobody serves the queue {{ $labels.queue }}: {{ $value }} jobs wait"
          description: "Start a worker that does. manage.py pgqueue doctor prints the command."

      - alert: Outage
        expr: pgqueue_outage == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "The queue {{ $labels.queue }} waits for something that is away, such as its broker"
          description: "manage.py pgqueue_health says what it is. The queue goes on by itself when that is back."

      - alert: JobsWaitTooLong
        expr: pgqueue_oldest_due_job_age_seconds > 300 and on (instance, job, queue) pgqueue_paused == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "A job in the queue {{ $labels.queue }} has waited for {{ $value | humanizeDuration }}"
          description: "manage.py pgqueue_health says why. If the workers are only busy, start more."

      - alert: JobsStayBlocked
        expr: pgqueue_blocked_jobs > 0
        for: 1h
        labels:
          severity: info
        annotations:
          summary: "Jobs in the queue {{ $labels.queue }} have been waiting for an order or a limit for an hour"
          description: "More workers would not help. manage.py pgqueue doctor names the keys in which nothing starts."

      - alert: ManyAttemptsFail
        expr: >
          sum by (queue, task) (rate(pgqueue_attempts_total{outcome!="done"}[10m]))
            > 0.2 * sum by (queue, task) (rate(pgqueue_attempts_total[10m]))
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "More than a fifth of the attempts of {{ $labels.task }} fail"

      - alert: NoMetricsOfJobs
        expr: absent(pgqueue_slots)
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "The site does not tell how its jobs are"
