"""An HTTPS proxy in front of pebble, which adds a rate limit and renewal information (RFC 9773).

The first order is refused with `Retry-After`. The first certificate is due at once, and later ones
in a far future. It prints an event for each of these.
"""

import base64
import http.client
import http.server
import json
import ssl
import time

WAIT_SECONDS = 2
SERVER = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
SERVER.load_cert_chain("ca.crt", "ca.key")
PEBBLE = ssl.create_default_context(cafile="ca.crt")
PEBBLE.check_hostname = False
state = {"limited_at": None, "asked": None}


class Front(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_CONNECT(self):
        self.send_response(200)
        self.end_headers()
        Front(SERVER.wrap_socket(self.connection, server_side=True), self.client_address, self.server)
        self.close_connection = True

    def answer(self, status, headers, body):
        self.send_response_only(status)
        for name, value in headers:
            if name.lower() not in ("content-length", "transfer-encoding"):
                self.send_header(name, value)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def advise(self):
        print("event question")
        state["asked"] = state["asked"] or self.path
        year = 2001 if state["asked"] == self.path else 2999
        window = {"start": f"{year}-01-01T00:00:00Z", "end": f"{year}-01-02T00:00:00Z"}
        self.answer(200, [("Retry-After", "21600")], json.dumps({"suggestedWindow": window}).encode())

    def do_GET(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.path.startswith("/renewal/"):
            return self.advise()
        if self.path == "/order-plz" and state["limited_at"] is None:
            print("event limited")
            state["limited_at"] = time.monotonic()
            problem = {"type": "urn:ietf:params:acme:error:rateLimited", "detail": "too many orders", "status": 429}
            return self.answer(429, [("Retry-After", str(WAIT_SECONDS))], json.dumps(problem).encode())
        replaces = None
        if self.path == "/order-plz":
            replaces = json.loads(base64.urlsafe_b64decode(json.loads(body)["payload"] + "==")).get("replaces")
            has_waited = time.monotonic() - state["limited_at"] >= WAIT_SECONDS
            if replaces:
                print("event", "replacement" if state["asked"] == f"/renewal/{replaces}" else "wrong replacement")
            else:
                print("event order", "after the wait" if has_waited else "too early")
        pebble = http.client.HTTPSConnection("127.0.0.1", 14000, context=PEBBLE)
        pebble.request(self.command, self.path, body, dict(self.headers))
        response = pebble.getresponse()
        text = response.read()
        if self.path == "/dir":
            text = json.dumps(json.loads(text) | {"renewalInfo": "https://ca.invalid/renewal"}).encode()
        return self.answer(response.status, response.getheaders(), text)

    def do_POST(self):
        self.do_GET()

    def do_HEAD(self):
        self.do_GET()


http.server.ThreadingHTTPServer(("", 3128), Front).serve_forever()
