import os

import sentry_sdk

sentry_sdk.init()  # reports to SENTRY_DSN, if that is set

SECRET_KEY = os.environ.get("SECRET_KEY", "only for development")
ALLOWED_HOSTS = ["127.0.0.1", "localhost"]
ROOT_URLCONF = "shop.urls"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = ["trimq.django", "orders"]
DATABASES = {  # PGHOST, PGPORT, PGUSER and PGPASSWORD name the server
    "default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ.get("PGDATABASE", "shop")}
}
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "filters": {"job": {"()": "trimq.app.JobIdFilter"}},
    "formatters": {"plain": {"format": "%(levelname)s %(name)s [%(job_id)s] %(message)s"}},
    "handlers": {"stderr": {"class": "logging.StreamHandler", "filters": ["job"], "formatter": "plain"}},
    "root": {"handlers": ["stderr"], "level": "WARNING"},
    "loggers": {"orders": {"level": "INFO"}},
}
