import os

from trimq.app import App

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "shop.settings")

app = App(name="shop")  # connects to NAMESRV_ADDR
