"""The Django app. Add "trimq.django" to `INSTALLED_APPS`; see docs/reference/django.md."""
