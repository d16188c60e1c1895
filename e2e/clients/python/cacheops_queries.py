"""Caches queries with django-cacheops until stdin is closed. See ../README.md for arguments and output."""

import os

import django
from django.apps import AppConfig
from django.conf import settings
from django.db import connection, models

import rounds


class Shop(AppConfig):
    name = "__main__"
    label = "shop"
    path = os.path.dirname(__file__)


settings.configure(
    INSTALLED_APPS=["cacheops", "__main__.Shop"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    CACHEOPS_REDIS=rounds.url,
    CACHEOPS={"shop.*": {"ops": "all", "timeout": 3600}},
)
django.setup()

from cacheops import cached_as, invalidate_model  # noqa: E402 (it needs the settings)


class Product(models.Model):
    price = models.IntegerField()


class Order(models.Model):
    pass


with connection.schema_editor() as editor:
    editor.create_model(Product)
    editor.create_model(Order)


@cached_as(Order, lock=True)
def orders() -> int:
    return int(Order.objects.nocache().count())


def price(number: int) -> int:
    return int(Product.objects.get(pk=number).price)


def use(number: int) -> None:
    """Leaves the price `number` in the cache, and another one in the database: `update` invalidates nothing."""
    product = Product.objects.create(pk=number, price=0)
    rounds.expect(price(number), 0)
    product.price = number
    product.save()
    rounds.expect(price(number), number)
    Product.objects.filter(pk=number).update(price=-1)
    rounds.expect(price(number), number)

    Order.objects.create(pk=number)
    rounds.expect(orders(), Order.objects.nocache().count())
    if number % 10 == 0:
        with connection.cursor() as cursor:
            cursor.execute("DELETE FROM shop_order")
        invalidate_model(Order)
        rounds.expect(orders(), 0)


for number in rounds.count(use):
    if (kept := price(number)) != number:
        rounds.say(f"lost {number} {kept}")
