"""A configuration file with which gunicorn's master patches before it loads the application."""

from gevent import monkey

monkey.patch_all()
