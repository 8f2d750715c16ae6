"""HTTP functions in Chromium and behind real web frameworks."""

import base64
import html
import json
import os
import re
import subprocess
import tempfile

from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from cluster import DEADLINE, eventually
from functions import URL, FunctionsTest, install_wheels

PAGE = """
def handler(event, context):
    return {"statusCode": 200, "headers": {"content-type": "text/html"}, "body": event["queryStringParameters"]["html"]}
"""
FORM = """<form method=post action="{}"><input name=word value="é &amp;"></form><script>document.forms[0].submit()</script>"""

FLASK = f"""
from apig_wsgi import make_lambda_handler
from flask import Flask, redirect, request, session, url_for
app = Flask(__name__)
app.secret_key = "test"
@app.route("/form/", methods=["GET", "POST"])
def form():
    if request.method == "GET":
        return {FORM.format("")!r}
    session["word"] = request.form["word"]
    return redirect(url_for("done", name="a b"), 303)
@app.get("/done/<name>")
def done(name):
    return f"{{name}} got {{session.get('word')}}"
handler = make_lambda_handler(app)
"""

FASTAPI = """
from fastapi import FastAPI, Header, Request, Response
from mangum import Mangum
app = FastAPI()
@app.get("/items/{name}/")
def item(name: str, n: int, x_api_key: str = Header()):
    return [name, n, x_api_key]
@app.post("/echo")
async def echo(request: Request):
    return Response(await request.body(), media_type="image/png")
handler = Mangum(app)
"""

SAM = """
Transform: AWS::Serverless-2016-10-31
Globals:
  Api: {Cors: {AllowOrigin: "'*'", AllowHeaders: "'x-api-key,content-type'"}}
  HttpApi: {CorsConfiguration: {AllowOrigins: [ORIGIN], AllowMethods: [PUT], AllowHeaders: [x-api-key, content-type]}}
Resources:
  Echo:
    Type: AWS::Serverless::Function
    Properties:
      Runtime: python3.11
      Handler: index.handler
      Timeout: 60
      InlineCode: |
        import json
        def handler(event, context):
            headers = {"Access-Control-Allow-Origin": "*"} if "resource" in event else {}
            return {"statusCode": 200, "headers": headers, "body": json.dumps(event)}
      Events:
        Rest: {Type: Api, Properties: {Path: '/items/{id}', Method: put}}
        Http: {Type: HttpApi, Properties: {Path: '/items/{id}', Method: put}}
Outputs:
  Rest: {Value: !Sub 'https://${ServerlessRestApi}.execute-api.${AWS::Region}.amazonaws.com/Prod/items/a%20b'}
  Http: {Value: !Sub 'https://${ServerlessHttpApi}.execute-api.${AWS::Region}.amazonaws.com/items/a%20b'}
"""
FETCH = """<script>
const options = {method: "PUT", headers: {"x-api-key": "k", "content-type": "application/json"}, body: "{}"};
Promise.all(URLS.map((url) => fetch(url, options).then((it) => it.json()).then((it) => it.pathParameters.id, () => "blocked")))
  .then((all) => document.write(all));
</script>"""


class Web(FunctionsTest):
    def url(self, name):
        return self.alpha.url(name)

    def browse(self, url):
        """The text of the page at which Chromium ends."""
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
            flags = [
                "--headless",
                "--no-sandbox",
                "--disable-gpu",
                "--disable-background-networking",
                "--no-proxy-server",
            ]
            flags += ["--ignore-certificate-errors", f"--user-data-dir={profile}", "--virtual-time-budget=10000"]
            command = [os.environ.get("CHROMIUM", "chromium"), *flags, "--dump-dom", url]
            page = subprocess.run(
                command, capture_output=True, text=True, timeout=DEADLINE, env={**os.environ, "HOME": profile}
            )
        return html.unescape(re.sub("(?s)<script.*?</script>|<[^>]*>", "", page.stdout)).strip()

    def show_page(self, base, page):
        return self.browse(AWSRequest("GET", base, params={"html": page}).prepare().url)

    def deploy_app(self, name, source, *packages):
        install_wheels(self.alpha.write(f"{name}/app.py", source).parent, *packages)
        self.alpha.sh(f"allot function add {name}/ --handler app.handler --http --public --timeout 60 --mem 256")

    def test_a_flask_form_redirects_and_keeps_its_session(self):
        self.deploy_app("site", FLASK, "flask", "apig-wsgi")
        for url in [self.url("site"), f"{URL}/http/site"]:
            self.assertEqual(self.browse(f"{url}/form"), "a b got é &")

    def test_fastapi_redirects_and_passes_bytes(self):
        self.deploy_app("api", FASTAPI, "fastapi", "mangum")
        for url in [self.url("api"), f"{URL}/http/api"]:
            self.assertEqual(
                json.loads(self.http(f"{url}/items/a%20b?n=1", headers={"x-api-key": "k"})[2]), ["a b", 1, "k"]
            )
            self.assertEqual(self.http(f"{url}/echo", bytes(range(256)))[2], bytes(range(256)))

    def test_a_templates_cors_settings_apply_and_its_events_have_awss_fields(self):
        for name in ("allowed", "other"):
            self.alpha.deploy(name, "--http --public", PAGE)
        self.alpha.write("s.yaml", SAM.replace("ORIGIN", repr(self.url("allowed"))))
        self.cluster.allot("team", "add", "alpha", "daemon")
        urls = json.loads(self.alpha.sh("allot stack add s.yaml -o json"))["outputs"]
        page = FETCH.replace("URLS", json.dumps([urls["Rest"], urls["Http"]]))
        self.assertEqual(self.show_page(self.url("allowed"), page), "a%20b,a b")
        self.assertEqual(self.show_page(self.url("other"), page), "a%20b,blocked")

        def event(url):
            headers = "-H 'x-api-key: k' -H 'X-UPPER: 1' -H 'X-UPPER: 2' -H 'allot-client: 127.9.9.9 http'"
            return json.loads(
                self.alpha.sh(f"curl -sf --http1.1 --cacert ../ca.pem -XPUT {headers} -d a=1 '{url}?q=1&q=2'")
            )

        # A standby forwards to the leader.
        standby = self.start_framework("standby", "--port=0", "--http-ports=none")
        self.addCleanup(self.cluster.kill, "standby")
        shared = f"https://localhost:{standby.split(':')[1]}/http/alpha-s-ServerlessRestApi/items/1"
        headers = event(shared)["headers"]
        self.assertEqual([headers["x-api-key"], headers["X-Forwarded-For"]], ["k", "127.0.0.1"])
        rest, http = event(urls["Rest"]), event(urls["Http"])
        self.assertEqual([rest["headers"]["x-api-key"], rest["multiValueHeaders"]["X-UPPER"]], ["k", ["1", "2"]])
        self.assertEqual(
            [rest["headers"]["X-Forwarded-Proto"], rest["headers"]["X-Forwarded-For"]], ["https", "127.0.0.1"]
        )
        self.assertEqual([rest["path"], rest["requestContext"]["path"]], ["/items/a%20b", "/Prod/items/a%20b"])
        self.assertEqual([rest["body"], rest["queryStringParameters"]], ["a=1", {"q": "2"}])
        self.assertEqual(
            [http["body"], http["queryStringParameters"], http["headers"]["x-upper"]], ["YT0x", {"q": "1,2"}, "1,2"]
        )
        self.alpha.sh("allot stack rm s")

    def test_a_page_cannot_use_the_clusters_api_or_a_private_function(self):
        self.alpha.deploy("page", "--http --public", PAGE)
        self.alpha.deploy(
            "private", "--http", "def handler(event, context): return event['requestContext']['authorizer']"
        )
        api, private = f"{URL}/2015-03-31/functions/private/invocations", self.url("private")
        self.assertIn("cross-origin requests may not", self.show_page(self.url("page"), FORM.format(api)))
        login = base64.b64encode(f"daemon:{self.cluster.allot('user', 'password', 'daemon')}".encode())
        for headers, status in [({}, 200), ({"Origin": self.url("page")}, 403)]:
            self.assertEqual(self.http(private, b"", {"Authorization": b"Basic " + login, **headers})[0], status)

        for member, service, status in [
            (self.alpha, "execute-api", 200),
            (self.alpha, "lambda", 200),
            (self.beta, "execute-api", 403),
        ]:
            key, request = member.key(), AWSRequest("POST", f"{private}/a%20b?x=1", data=b"body")
            SigV4Auth(Credentials(key["id"], key["secret"]), service, "eu-west-1").add_auth(request)
            response = self.http(request.url, b"body", dict(request.headers))
            self.assertEqual(response[0], status, response[2])

    def test_an_api_keeps_its_port_through_a_restart_and_says_when_none_is_free(self):
        self.alpha.deploy("first", "--http --public", PAGE)
        url = self.url("first")
        port = url.rsplit(":", 1)[1]
        self.cluster.kill("functions")
        self.start_framework("functions", f"--http-ports={port}")
        self.addCleanup(self.start_framework)
        self.addCleanup(self.cluster.kill, "functions")
        self.assertEqual([self.url("first"), self.http(f"{url}?html=same")[2]], [url, b"same"])
        self.alpha.deploy("second", "--http --public", PAGE)
        self.assertIn("--http-ports", self.alpha.sh("allot why functions/second"))
        self.assertEqual(self.http(f"{self.url('second')}?html=shared")[2], b"shared")
        self.alpha.sh("allot function rm first")
        eventually("the port is reused", lambda: self.url("second") == url)
