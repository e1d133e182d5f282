"""The setting and the system checks."""

import importlib.util

import pytest
from django.core import mail
from django.core.checks import run_checks
from django.core.exceptions import ImproperlyConfigured
from django.tasks.exceptions import InvalidTask
from django.test.utils import modify_settings, override_settings

from django_pgqueue.contrib.mail import EmailBackend
from django_pgqueue.testing import run_jobs
from tests.support.repository.documents import DOCS, names, section

from .helpers import ADA, APP, QUEUED, USES_MAILERS, mail_settings, queued

CONSOLE = "django.core.mail.backends.console.EmailBackend"


def configured_task():
    """Import the task again, as a process with the current settings would."""
    spec = importlib.util.find_spec(f"{APP}.tasks")
    spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
    return module.send_email


def errors():
    return {each.id: each.msg for each in run_checks(tags=["pgqueue_doctor"]) if "_mail." in each.id}


def test_the_setting_chooses_the_queue_the_priority_and_the_retries(settings):
    settings.PGQUEUE_MAIL = {"QUEUE_NAME": "email", "PRIORITY": 50, "MAX_ATTEMPTS": 3, "BACKOFF": [60, 300]}

    task = configured_task()

    assert (task.queue_name, task.priority, task.max_attempts, list(task.backoff)) == ("email", 50, 3, [60, 300])


@pytest.mark.parametrize(
    ("setting", "text"),
    [
        ("smtp", "must be a dictionary"),
        ({"QUEUE": "email"}, "unknown key 'QUEUE'"),
        ({"QUEUE_NAME": "missing"}, "PGQUEUE_MAIL is invalid: The queue 'missing'"),
        ({"PRIORITY": 101}, "PGQUEUE_MAIL is invalid"),
        ({"MAX_ATTEMPTS": 0}, "PGQUEUE_MAIL is invalid"),
        ({"BACKOFF": "soon"}, "PGQUEUE_MAIL is invalid"),
        ({"RATE_LIMIT": "fast"}, "PGQUEUE_MAIL is invalid"),
        ({"KEEP_SENT": "yes"}, "must be True or False"),
        ({"BACKEND": "missing"}, "missing"),
    ],
)
def test_an_invalid_setting_is_refused_at_startup(settings, setting, text):
    settings.PGQUEUE_MAIL = setting

    with pytest.raises(ImproperlyConfigured, match=text):
        configured_task()


def test_the_reference_has_every_key_with_its_default():
    from django_pgqueue.contrib.mail.conf import TASK_DEFAULTS

    rows = names(section(DOCS / "reference" / "settings.md", "Email"))

    assert list(rows) == ["DELIVER_WITH", *TASK_DEFAULTS, "KEEP_SENT"]
    assert {name: eval(rows[name][1].strip("`")) for name in TASK_DEFAULTS} == TASK_DEFAULTS


def test_a_delivering_backend_that_is_missing_or_would_queue_again_is_an_error(smtp, settings):
    assert errors() == {}

    settings.PGQUEUE_MAIL = {"DELIVER_WITH": "missing"}
    assert "'missing'" in errors()["django_pgqueue_mail.E001"]
    settings.PGQUEUE_MAIL = {"DELIVER_WITH": "default" if USES_MAILERS else QUEUED}
    assert "would queue it again" in errors()["django_pgqueue_mail.E001"]


def test_settings_in_which_nothing_queues_need_no_delivering_backend(settings):
    settings.PGQUEUE_MAIL = {"DELIVER_WITH": "smtp"}
    if USES_MAILERS:
        settings.MAILERS = {"default": {"BACKEND": CONSOLE}}
    else:
        settings.EMAIL_BACKEND = CONSOLE

    assert errors() == {}


@pytest.mark.mailers
@pytest.mark.parametrize(
    ("alias", "problem"), [("missing", "isn't in MAILERS"), ("default", "queue it again"), ("typo", "be imported")]
)
def test_each_deliver_with_is_checked(smtp, settings, alias, problem):
    settings.MAILERS = settings.MAILERS | {"bulk": queued(deliver_with=alias), "typo": {"BACKEND": "no.Such"}}

    assert problem in errors()["django_pgqueue_mail.E001"]


@pytest.mark.mailers
def test_the_default_is_not_needed_if_each_alias_names_its_own(settings):
    settings.MAILERS = {"default": queued(deliver_with="provider"), "provider": {}}

    assert errors() == {}


class Prefixing(EmailBackend):
    def __init__(self, prefix="", **options):
        super().__init__(**options)


@pytest.mark.mailers
def test_a_servers_options_on_a_queued_alias_are_an_error(smtp, settings):
    settings.MAILERS = settings.MAILERS | {
        "all": queued(priority=0, deliver_with="smtp", fail_silently=True),
        "own": {"BACKEND": f"{__name__}.Prefixing", "OPTIONS": {"prefix": "[Test]"}},
    }
    assert errors() == {}

    settings.MAILERS = settings.MAILERS | {"default": queued(priority=5, port=25, host="localhost")}

    assert errors() == {
        "django_pgqueue_mail.E003": "MAILERS['default'] can't send mail, because its backend has no options host, port."
    }


def deploy_errors():
    return [each.msg for each in run_checks(tags=["mail"], include_deployment_checks=True) if each.id == "mail.E001"]


def test_a_console_behind_the_queue_fails_only_the_deploy_check(smtp):
    assert deploy_errors() == []

    with override_settings(**mail_settings(smtp.port, CONSOLE)):
        assert (len(deploy_errors()), errors(), run_checks(tags=["mail"])) == (1, {}, [])


@pytest.mark.mailers
@pytest.mark.parametrize("alias", ["console", "default"])
def test_the_deploy_check_reports_each_deliver_with_once(settings, alias):
    aliases = {"default": queued(), "smtp": {}, "bulk": queued(deliver_with=alias), "news": queued(deliver_with=alias)}
    settings.MAILERS = aliases | {alias: {"BACKEND": CONSOLE}}

    [text] = deploy_errors()

    assert repr(alias) in text and CONSOLE in text


@pytest.mark.mailers
@pytest.mark.django_db
@pytest.mark.parametrize(
    ("options", "error", "text"),
    [
        ({"deliver_with": "missing"}, ImproperlyConfigured, "'missing', which isn't in MAILERS"),
        ({"priority": "low"}, InvalidTask, "priority"),
        ({"priority": 101}, InvalidTask, "priority"),
        ({"host": "localhost"}, mail.InvalidMailer, "Unknown options 'host'"),
    ],
)
def test_invalid_options_of_an_alias_raise_in_the_caller(smtp, settings, options, error, text):
    settings.MAILERS = settings.MAILERS | {"bulk": queued(**options)}

    with pytest.raises(error, match=text):
        mail.send_mail("News", "Hello", None, [ADA], using="bulk")


def test_a_router_that_leaves_out_the_tables_is_an_error(smtp, settings):
    class Router:
        def allow_migrate(self, alias, app_label, **hints):
            return app_label != "django_pgqueue_mail"

    settings.DATABASE_ROUTERS = [Router()]

    assert list(errors()) == ["django_pgqueue_mail.E002"]


def test_a_message_is_stored_beside_its_job_wherever_a_router_sends_other_writes(smtp, settings):
    class Router:
        def db_for_write(self, model, **hints):
            return "other" if model._meta.app_label == "django_pgqueue_mail" else None

    settings.DATABASE_ROUTERS = [Router()]

    mail.send_mail("Hello", "Hello", None, [ADA])
    run_jobs(raise_errors=True)

    assert smtp.recipients == [ADA]


def test_the_backend_says_if_the_app_is_not_installed():
    with modify_settings(INSTALLED_APPS={"remove": APP}), pytest.raises(ImproperlyConfigured, match="INSTALLED_APPS"):
        EmailBackend().send_messages([mail.EmailMessage(to=[ADA])])
