"""The shop's own data, in Postgres."""

from django.db import models


class Order(models.Model):
    item = models.TextField()
    status = models.TextField(default="placed")  # then "paid" and "shipped"
    payment = models.CharField(max_length=64)  # the id of the task's result
    label = models.TextField()


class Sales(models.Model):
    item = models.TextField(primary_key=True)
    shipped = models.IntegerField()
