"""Keep query caches away from the app's tables. Workers write on their own connections, which invalidates no cache."""

from django.apps import apps

from .core.conf import cacheops_profiles


def exclude_from_cachalot() -> None:
    """Make django-cachalot skip these tables, as if the app were in CACHALOT_UNCACHABLE_APPS. It must be ready."""
    if apps.is_installed("cachalot"):
        from cachalot.settings import cachalot_settings

        tables = {model._meta.db_table for model in apps.get_models() if _is_ours(model._meta.app_label)}
        cachalot_settings.CACHALOT_UNCACHABLE_TABLES = frozenset(
            {*cachalot_settings.CACHALOT_UNCACHABLE_TABLES, *tables}
        )


def cached_by_cacheops() -> bool:
    """Return whether django-cacheops caches any of the app's models by itself. It uses the most specific profile."""
    if not apps.is_installed("cacheops"):
        return False
    profiles, defaults = cacheops_profiles()
    for options in (model._meta for model in apps.get_models() if _is_ours(model._meta.app_label)):
        names = (options.label_lower, f"{options.app_label}.*", "*.*")
        profile = next((profiles[name] for name in names if name in profiles), None)
        if profile is not None and (defaults | profile).get("ops"):
            return True
    return False


def _is_ours(app_label: str) -> bool:
    return app_label in ("django_pgqueue", "django_pgqueue_celery")
