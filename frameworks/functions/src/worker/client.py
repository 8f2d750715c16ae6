"""Runs a Python handler: under awslambdaric if it is installed, else with the loop below."""

from __future__ import annotations

import os
import sys
from importlib.machinery import PathFinder

sys.path[0] = os.environ["LAMBDA_TASK_ROOT"]
HANDLER = os.environ["_HANDLER"]

if PathFinder.find_spec("awslambdaric"):
    from awslambdaric.__main__ import main as ric_main  # type: ignore[import-not-found]

    ric_main([sys.argv[0], HANDLER])
    sys.exit()

# These are imported late, because every cold start under awslambdaric would pay for them.
import json  # noqa: E402
import logging  # noqa: E402
import socket  # noqa: E402
import time  # noqa: E402
import traceback  # noqa: E402
from collections.abc import Callable  # noqa: E402
from importlib import import_module  # noqa: E402
from types import SimpleNamespace  # noqa: E402

NEXT = b"GET /2018-06-01/runtime/invocation/next HTTP/1.1\r\nHost: localhost\r\n\r\n"
POST = b"POST /2018-06-01/runtime/%s HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%s"
SCALARS = {str, int, float, bool, type(None)}
LOG_FORMAT = "[%(levelname)s]\t%(asctime)s.%(msecs)03dZ\t%(aws_request_id)s\t%(message)s"


class Context:
    """The second argument of a handler."""

    function_name = os.environ.get("AWS_LAMBDA_FUNCTION_NAME")
    function_version = os.environ.get("AWS_LAMBDA_FUNCTION_VERSION")
    memory_limit_in_mb = os.environ.get("AWS_LAMBDA_FUNCTION_MEMORY_SIZE")
    log_group_name = os.environ.get("AWS_LAMBDA_LOG_GROUP_NAME")
    log_stream_name = os.environ.get("AWS_LAMBDA_LOG_STREAM_NAME")
    identity = SimpleNamespace(cognito_identity_id=None, cognito_identity_pool_id=None)
    tenant_id = None
    current_id = ""

    def __init__(self, headers: dict[bytes, bytes]) -> None:
        self.aws_request_id = Context.current_id = headers[b"Lambda-Runtime-Aws-Request-Id"].decode()
        self.invoked_function_arn = headers[b"Lambda-Runtime-Invoked-Function-Arn"].decode()
        self._deadline = int(headers[b"Lambda-Runtime-Deadline-Ms"])
        self.client_context = None
        if given := headers.get(b"Lambda-Runtime-Client-Context"):
            fields = {"custom": None, "env": None, "client": None, **json.loads(given)}
            if fields["client"]:
                fields["client"] = SimpleNamespace(**fields["client"])
            self.client_context = SimpleNamespace(**fields)

    def get_remaining_time_in_millis(self) -> int:
        return max(self._deadline - int(time.time() * 1000), 0)

    def log(self, message: object) -> None:
        sys.stdout.write(str(message))


class Fault(Exception):
    """One of Lambda's own errors: its type and its message."""


def describe(error: Exception) -> bytes:
    """Logs an error, and returns Lambda's error object."""
    kind, message = error.args if isinstance(error, Fault) else (type(error).__name__, str(error))
    frames = [] if isinstance(error, Fault) else traceback.extract_tb(error.__traceback__)
    stack = traceback.format_list([frame for frame in frames if frame.filename != __file__])
    print(f"[ERROR] {kind}: {message}\nTraceback (most recent call last):\n{''.join(stack)}", end="")
    fields = {"errorMessage": message, "errorType": kind, "requestId": Context.current_id}
    return json.dumps({**fields, "stackTrace": stack}).encode()


def load() -> Callable[[object, Context], object]:
    try:
        module, name = HANDLER.rsplit(".", 1)
    except ValueError as error:
        raise Fault("Runtime.MalformedHandlerName", f"Bad handler '{HANDLER}': {error}") from None
    try:
        loaded = import_module(module.replace("/", "."))
    except ImportError as error:
        raise Fault("Runtime.ImportModuleError", f"Unable to import module '{module}': {error}") from None
    except SyntaxError as error:
        raise Fault("Runtime.UserCodeSyntaxError", f"Syntax error in module '{module}': {error}") from None
    if not hasattr(loaded, name):
        raise Fault("Runtime.HandlerNotFound", f"Handler '{name}' missing on module '{module}'")
    handler: Callable[[object, Context], object] = getattr(loaded, name)
    return handler


def to_json(value: object) -> str:
    """Like awslambdaric, keeps a Decimal's digits, and writes bytes as text and a named tuple as an object."""
    if type(value) in SCALARS:
        return json.dumps(value)
    if hasattr(value, "_asdict"):
        value = value._asdict()
    if isinstance(value, dict) and not SCALARS.issuperset(map(type, value.values())):
        # The slice is the key as `json` converts it, with its colon.
        return "{" + ", ".join(json.dumps({key: 0})[1:-2] + to_json(item) for key, item in value.items()) + "}"
    if isinstance(value, (list, tuple)) and not SCALARS.issuperset(map(type, value)):
        return "[" + ", ".join(map(to_json, value)) + "]"
    if "decimal" in sys.modules and isinstance(value, sys.modules["decimal"].Decimal):
        return str(value)
    return json.dumps(value.decode() if isinstance(value, bytes) else value)


def marshal(result: object) -> bytes:
    if isinstance(result, bytes):
        return result
    try:
        return to_json(result).encode()
    except Exception as error:
        raise Fault("Runtime.MarshalError", f"Unable to marshal response: {error}") from None


def add_request_id(record: logging.LogRecord) -> bool:
    record.aws_request_id = Context.current_id
    return True


def main() -> None:
    log = logging.StreamHandler(sys.stdout)
    log.setFormatter(logging.Formatter(LOG_FORMAT, "%Y-%m-%dT%H:%M:%S"))
    log.addFilter(add_request_id)
    logging.getLogger().addHandler(log)
    host, _, port = os.environ["AWS_LAMBDA_RUNTIME_API"].partition(":")
    link = socket.socket()
    link.connect((host, int(port)))
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    reader = link.makefile("rb")

    def receive() -> tuple[dict[bytes, bytes], bytes]:
        reader.readline()
        headers = {}
        while line := reader.readline().rstrip():
            name, _, value = line.partition(b": ")
            headers[name] = value
        return headers, reader.read(int(headers[b"Content-Length"]))

    try:
        handler = load()
    except Exception as error:
        body = describe(error)
        link.sendall(POST % (b"init/error", len(body), body))
        receive()
        sys.exit(1)
    link.sendall(NEXT)
    while True:
        headers, event = receive()
        context = Context(headers)
        try:
            kind, body = "response", marshal(handler(json.loads(event), context))
        except Exception as error:
            kind, body = "error", describe(error)
        path = f"invocation/{context.aws_request_id}/{kind}".encode()
        link.sendall(POST % (path, len(body), body) + NEXT)
        receive()


main()
