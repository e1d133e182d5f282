"""One task for each kind of key, for the state machine test. They are never called."""

from django_pgqueue import task


@task(max_attempts=3)
def plain(version): ...


@task(max_attempts=3, order_key="a")
def step(version): ...


@task(max_attempts=3, order_key="a", on_failure="wait")
def strict_step(version): ...


@task(max_attempts=3, order_key="a", job_key="a", if_exists="replace")
def put(version): ...


@task(max_attempts=3, order_key="a", job_key="a", if_exists="debounce", delay=20, max_delay=50)
def put_later(version): ...


@task(max_attempts=3, order_key="b", rate_limit="2/m", on_failure="wait")
def paced_step(version): ...


@task(max_attempts=3, max_running=2, limit_key="c")
def limited(version): ...


@task(max_attempts=3, rate_limit="2/m")
def rated(version): ...


@task(max_attempts=3, max_running=1, job_key="a", if_exists="debounce", delay=20, max_delay=50)
def limited_index(version): ...


@task(max_attempts=3, job_key="a", if_exists="replace")
def price(version): ...


@task(max_attempts=3, job_key="a")
def receipt(version): ...


@task(max_attempts=3, job_key="a", if_exists="error")
def invoice(version): ...


def parity(version):
    return "az"[version % 2]


@task(max_attempts=3, order_key=parity, on_failure="wait")
def routed_step(version): ...


@task(max_attempts=3, max_running=1, limit_key=parity)
def routed(version): ...


@task(max_attempts=3, job_key=parity)
def routed_receipt(version): ...
