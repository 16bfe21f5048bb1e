"""The payment service: a Django project in one file. Only the last line concerns raytx."""

import json
import os

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import models, transaction
from django.http import HttpRequest, JsonResponse
from django.urls import path
from django.views.decorators.http import require_POST

from raytx_web import Join

# The variables PGHOST and PGUSER give the address and the login.
database = {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"]}
settings.configure(
    ALLOWED_HOSTS=["127.0.0.1"],
    DATABASES={"default": {**database, "CONN_MAX_AGE": None, "CONN_HEALTH_CHECKS": True}},
    ROOT_URLCONF=__name__,
)
api = get_wsgi_application()


class Account(models.Model):
    owner = models.TextField(primary_key=True)
    balance = models.IntegerField()

    class Meta:
        app_label = "payment"
        db_table = "accounts"


class Charge(models.Model):
    reference = models.TextField()
    owner = models.TextField()
    amount = models.IntegerField()

    class Meta:
        app_label = "payment"
        db_table = "charges"


@require_POST
@transaction.atomic
def charge(request: HttpRequest) -> JsonResponse:
    new = Charge(**json.loads(request.body))
    solvent = Account.objects.filter(owner=new.owner, balance__gte=new.amount)
    if not solvent.update(balance=models.F("balance") - new.amount):
        return JsonResponse({"detail": f"{new.owner} cannot pay {new.amount}"}, status=402)
    new.save()
    return JsonResponse({"id": new.pk}, status=201)


urlpatterns = [path("charges", charge)]
app = Join(api, alias="default", secret=os.environ["RAYTX_SECRET"])
