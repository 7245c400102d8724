"""The Django view of the benchmark `web`, with its settings and URLs."""

import importlib
import os

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, HttpResponse
from django.urls import path
from everydayapp import app as celery
from everydayapp import increment

if "CLUSTERKIT_CONFIG" in os.environ:
    importlib.import_module("clusterkit.runtime").configure(celery)


def threads(_: HttpRequest) -> HttpResponse:
    return HttpResponse(increment.apply_async([1], queue="idle").id)


urlpatterns = [path("threads", threads)]
settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["127.0.0.1"])
app = get_wsgi_application()
