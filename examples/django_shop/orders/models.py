from django.db import models


class Order(models.Model):
    item = models.CharField(max_length=100)
    cents = models.PositiveIntegerField()


class Bill(models.Model):
    order = models.OneToOneField(Order, on_delete=models.PROTECT)
    cents = models.PositiveIntegerField()
