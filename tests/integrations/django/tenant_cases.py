"""The tenant middleware, behind Django's WSGI and ASGI handlers. This is also the URLconf."""

import asyncio
import gc
import io
import warnings
from itertools import product
from pathlib import Path

from django.core.exceptions import PermissionDenied
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.http import FileResponse, HttpResponse, StreamingHttpResponse
from django.test import AsyncRequestFactory, RequestFactory, TransactionTestCase, override_settings
from django.urls import path

import actorjobs as aj
from actorjobs._jobs.tenant import is_anonymous
from actorjobs.integrations.django.runtime import DjangoRuntime
from tests.integrations.django.shop import jobs
from tests.integrations.django.shop.models import Order
from tests.support.waiting import until

TENANT = "actorjobs.integrations.django.middleware.TenantMiddleware"
SYNC_ONLY = f"{__name__}.sync_only"
WRAP_BODY = f"{__name__}.wrap_body"
CALLERS = {"tenant=acme": "acme", "": "anonymous", "tenant=globex": "globex"}

isolated = DjangoRuntime(database="default", jobs=[jobs.double], policy=aj.TenantIsolation())
cleanups = []


def get_caller():
    if is_anonymous():
        return "anonymous"
    return aj.current_tenant() or "operator"


def sync_only(get_response):
    return get_response


def wrap_body(get_response):
    def middleware(request):
        response = get_response(request)
        response.streaming_content = (chunk async for chunk in response.streaming_content)
        return response

    return middleware


def resolve(request):
    Order.objects.count()
    if "banned" in request.GET:
        raise PermissionDenied
    return request.GET.get("tenant")


async def resolve_async(request):
    await Order.objects.acount()
    return request.GET.get("tenant")


async def async_view(request):
    return HttpResponse(get_caller())


def list_runs(request):
    jobs.double.dispatch_sync(1)
    try:
        return HttpResponse(run.tenant for run in isolated.run_sync(isolated.runs.list))
    except aj.errors.PolicyDenied:
        return HttpResponse("denied")


def body():
    try:
        yield get_caller()
        with aj.tenant("inner"):
            yield " "
            yield get_caller()
        yield f" {get_caller()}"
    finally:
        cleanups.append(get_caller())


async def async_body():
    chunks = body()
    try:
        for chunk in chunks:
            await asyncio.sleep(0)
            yield chunk
    finally:
        chunks.close()


class GeneratedFile(io.BytesIO):
    def read(self, size=-1):
        return super().read(size).replace(b"?", get_caller().encode())


urlpatterns = [
    path("sync", lambda request: HttpResponse(get_caller())),
    path("async", async_view),
    path("runs", list_runs),
    path("stream", lambda request: StreamingHttpResponse(body())),
    path("async-stream", lambda request: StreamingHttpResponse(async_body())),
    path("generated", lambda request: FileResponse(GeneratedFile(b"?"))),
    path("file", lambda request: FileResponse(Path(__file__).open("rb"))),  # noqa: SIM115
]


def start_wsgi(url, **environ):
    return WSGIHandler()(RequestFactory().get(url).environ | environ, lambda *_: None)


def get_wsgi(url):
    response = start_wsgi(url)
    content = b""
    for chunk in response:
        assert get_caller() == "operator"
        content += chunk
    response.close()
    assert get_caller() == "operator"
    return content.decode()


async def request_asgi(url, *, disconnect=False):
    chunks = []
    messages = asyncio.Queue()
    messages.put_nowait({"type": "http.request"})

    async def send(message):
        assert get_caller() == "operator"
        chunks.append(message.get("body", b""))
        if disconnect and "body" in message:
            messages.put_nowait({"type": "http.disconnect"})
            await asyncio.Event().wait()

    await ASGIHandler()(AsyncRequestFactory().get(url).scope, messages.get, send)
    assert get_caller() == "operator"
    return b"".join(chunks).decode()


def get_asgi(url):
    return asyncio.run(request_asgi(url))


@override_settings(ROOT_URLCONF=__name__, MIDDLEWARE=[TENANT], ACTORJOBS={"resolve_tenant": f"{__name__}.resolve"})
class Tenants(TransactionTestCase):
    def setUp(self):
        cleanups.clear()
        warnings.filterwarnings("ignore", "StreamingHttpResponse must consume")

    def test_views_and_bodies_run_as_the_caller(self):
        stacks = [[TENANT], [SYNC_ONLY, TENANT], [TENANT, SYNC_ONLY]]
        for get, stack, resolver in product([get_wsgi, get_asgi], stacks, [resolve, resolve_async]):
            with (
                self.subTest(get=get, stack=stack, resolver=resolver),
                self.settings(MIDDLEWARE=stack, ACTORJOBS={"resolve_tenant": resolver}),
            ):
                for query, caller in CALLERS.items():
                    for view in ("sync", "async", "generated"):
                        assert get(f"/{view}?{query}") == caller
                    for view in ("stream", "async-stream"):
                        assert get(f"/{view}?{query}") == f"{caller} inner {caller}"

    def test_isolation_confines_tenants_and_denies_visitors(self):
        assert [get_wsgi(f"/runs?{query}") for query in CALLERS] == ["acme", "denied", "globex"]

    def test_unfinished_body_is_closed_as_the_caller(self):
        for query in CALLERS:
            response = start_wsgi(f"/stream?{query}")
            assert b" " in iter(response)  # This stops inside the body's `tenant` block.
            response.close()
            assert get_caller() == "operator"
        assert cleanups == list(CALLERS.values())

    async def test_abandoned_async_body_is_finalized_as_the_caller(self):
        def is_finalized():
            with aj.tenant("bystander"):
                gc.collect()
            return cleanups

        for stack, (query, caller) in product([[TENANT], [WRAP_BODY, TENANT], [TENANT, WRAP_BODY]], CALLERS.items()):
            with self.settings(MIDDLEWARE=stack):
                await request_asgi(f"/async-stream?{query}", disconnect=True)
            await until(is_finalized)
            assert cleanups.pop() == caller, stack

    def test_server_still_sends_files_directly(self):
        with start_wsgi("/file", **{"wsgi.file_wrapper": lambda file, size: file}) as file:
            assert file.name == __file__

    def test_rejected_requests(self):
        for get in (get_wsgi, get_asgi):
            assert "Bad Request (400)" in get("/sync?tenant=")
            assert "403 Forbidden" in get("/sync?banned")

    def test_invalid_setting_fails_at_startup(self):
        for options, message in [
            ({}, "to name a function for TenantMiddleware, got no value"),
            ({"resolve_tenant": "os.sep"}, "got a value of type str"),
            ({"resolve_tenant": "os.missing"}, "Cannot import 'os.missing'"),
        ]:
            with self.settings(ACTORJOBS=options), self.assertRaisesMessage(aj.InvalidOption, message):
                WSGIHandler()
