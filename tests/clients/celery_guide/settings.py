"""The test appends the guide's settings, and adds the guide's other files."""
import os

SECRET_KEY = "test"
INSTALLED_APPS = ["billing"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
TIME_ZONE = "UTC"
CELERY_BROKER_URL = os.environ["CELERY_BROKER_URL"]
