"""Triggers, and asynchronous events across crashes. The guide's test covers S3."""

import base64
import json

from cluster import eventually
from functions import URL, FunctionsTest, zipped

RECORD = """
import json, os, time
def handler(event, context):
    while not os.path.exists(os.environ["RECORD"]):
        time.sleep(0.05)
    with open(os.environ["RECORD"], "a") as record:
        record.write(json.dumps(event) + "\\n")
"""

ASGI = """
from mangum import Mangum
async def app(scope, receive, send):
    seen = [scope["method"], scope["path"], scope["query_string"], b"authorization" in dict(scope["headers"])]
    headers = [(b"content-type", b"image/png"), (b"x-seen", ascii(seen).encode()), (b"set-cookie", b"a=1")]
    await send({"type": "http.response.start", "status": 201, "headers": headers})
    await send({"type": "http.response.body", "body": (await receive())["body"]})
handler = Mangum(app, lifespan="off")
"""


class Events(FunctionsTest):
    def recorder(self, name, flags=""):
        """Deploys a function whose calls wait for `open_record`."""
        self.record = self.shared / f"{name}.jsonl"
        self.alpha.deploy(name, f"--env RECORD={self.record} {flags}", RECORD)

    def open_record(self):
        self.alpha.write(self.shared / "record", "", 0o666).rename(self.record)

    def recorded(self):
        return [json.loads(line) for line in self.record.read_text().split("\n")[:-1]]

    def test_accepted_events_survive_kills_of_the_framework_and_the_master(self):
        self.recorder("queued", "--max-workers 2")
        client = self.alpha.client()
        for n in range(100):
            self.assertEqual(
                client.invoke(FunctionName="queued", InvocationType="Event", Payload=str(n))["StatusCode"], 202
            )
        self.cluster.kill("functions")
        self.cluster.kill("master-0")
        self.cluster.start_master("master-0", "--secure")
        self.start_framework()
        self.open_record()
        eventually("every event has run", lambda: set(self.recorded()) == set(range(100)))

    def test_exhausted_events_stay_visible_on_a_standby(self):
        needed = self.shared / "needed"
        self.alpha.deploy("picky", "--retry-delay 0")
        event = json.dumps(f"os.remove('{needed}')")
        request = self.alpha.sh("allot function invoke picky --no-wait -", event).strip()
        eventually("the event has failed", lambda: self.alpha.show("picky")["failed_events"])
        self.start_framework("standby", "--port=0")
        self.cluster.kill("functions")
        self.await_framework()
        (failed,) = json.loads(self.alpha.sh("allot function failed picky -o json"))
        self.assertEqual([failed["request_id"], failed["attempts"], failed["payload"]], [request, 3, event])
        self.assertIn("FileNotFoundError", failed["error"])
        needed.touch()
        self.alpha.sh("allot function failed picky --retry")
        eventually("the event has run", lambda: not needed.exists())

        self.start_framework()
        self.assertEqual(self.alpha.client().invoke(FunctionName="picky", Payload='"2"')["Payload"].read(), b"2")
        self.cluster.kill("standby")
        self.await_framework()

    def test_schedules_and_new_files_fire(self):
        self.alpha.write("in/old.txt", "")
        self.recorder("watch", "--schedule 'rate(1 second)' --directory 'in/*.txt'")
        self.open_record()
        new, *_ = [self.alpha.write(f"in/{name}", "abc") for name in ('new "é".txt', "other.csv", ".hidden.txt")]
        files = eventually("a file fires", lambda: [e["Records"][0]["file"] for e in self.recorded() if "Records" in e])
        self.assertEqual(files, [{"path": str(new), "size": 3}])
        eventually("the schedule fires twice", lambda: len({e["time"] for e in self.recorded() if "time" in e}) > 1)
        self.alpha.sh("mkdir -m 700 private")
        for flags, words in [
            ("--directory private", "as user allot-team-alpha"),
            ("--schedule '*/5 * * * *'", "cron(0 12 * * ? *)"),
            ("--s3 pictures", "AWS_ENDPOINT_URL_S3"),
        ]:
            self.assertIn(words, self.alpha.run(f"allot function add watch {flags}", code=2)[1])

    def test_an_asgi_app_serves_its_team_or_the_public(self):
        self.alpha.write("site.zip", zipped({"app.py": ASGI}, "mangum", "typing_extensions"))
        self.alpha.sh("allot function add site.zip --http --timeout 60")
        url, body = f"{URL}/http/site/a%20b?x=1&x=2", bytes(range(256))
        self.assertEqual(self.http(url)[0], 401)
        login = base64.b64encode(f"daemon:{self.cluster.allot('user', 'password', 'daemon')}".encode())
        status, headers, echoed = self.http(url, body, {"Authorization": b"Basic " + login})
        self.assertEqual([status, headers["set-cookie"], echoed], [201, "a=1", body])
        self.assertEqual(headers["x-seen"], "['POST', '/a b', b'x=1&x=2', False]")
        self.alpha.sh("allot function add site --http --public")
        self.assertEqual(self.http(url)[0], 201)
        self.assertEqual(self.http(url, body * 30000)[0], 413)
