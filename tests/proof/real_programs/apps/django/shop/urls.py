import time

from django.contrib.sessions.models import Session
from django.http import HttpResponse
from django.urls import path
from handlers import ALLOC, VERSION, has_fault

from shop.tasks import run_job


def work(request):
    Session.objects.count()  # fails unless the migration has run
    if has_fault("requests"):
        return HttpResponse(f"{VERSION} {ALLOC}", status=500)
    if job := request.GET["job"]:
        run_job.delay(job)
    time.sleep(int(request.GET["seconds"]))
    return HttpResponse(f"{VERSION} {ALLOC}")


urlpatterns = [path("work", work)]
