"""Uses HTCondor's Python API against a pool and prints the answers as JSON. It knows nothing of Allotment.

`expected.json` holds the answers of HTCondor itself. To record them again, run this in an empty directory on the
access point of a pool with a shared file system, with both versions of its bindings (last: HTCondor 23.9.6):

    python3 scenario.py > expected.json
"""

import contextlib
import importlib
import json
import os
import pickle
import sys
import time
from pathlib import Path

PATIENCE = 300
SHELL = {"executable": "/bin/sh", "transfer_executable": "false", "should_transfer_files": "NO", "request_memory": "64"}
NEVER_RUNS = {**SHELL, "requirements": "TARGET.NoSuchAttribute =?= 1"}


def until(check):
    deadline = time.monotonic() + PATIENCE
    while not (result := check()):
        if time.monotonic() > deadline:
            raise TimeoutError("the pool did not reach the expected state")
        time.sleep(0.2)
    return result


def raises(kind, call):
    try:
        call()
    except kind:
        return True
    return False


def totals(ad):
    return {name: ad[f"Total{name}"] for name in ("Success", "NotFound", "AlreadyDone", "BadStatus")}


def rows(ads, *names):
    return sorted([ad.get(name) for name in names] for ad in ads)


class Scenario:
    def __init__(self, suffix):
        self.htcondor = importlib.import_module(f"htcondor{suffix}")
        self.classad = importlib.import_module(f"classad{suffix}")
        self.schedd = self.htcondor.Schedd()

    def submit(self, commands, **options):
        cluster = self.schedd.submit(self.htcondor.Submit(commands), **options).cluster()
        return cluster, f"ClusterId == {cluster}"

    def finished(self, constraint, n_jobs):
        def history():
            ads = list(self.schedd.history(constraint, [], match=n_jobs))
            return len(ads) == n_jobs and ads

        return until(history)

    def mapping(self):
        sub = self.htcondor.Submit({"executable": "a", "+Stage": '"one"', "n": 3}, output="out")
        yield "items", sorted(item for item in sub.items())
        yield "any spelling", [sub["EXECUTABLE"], sub["my.stage"], sub.get("absent", "d")]
        sub["Output"] = "other"
        sub.setdefault("error", "err")
        sub.update({"n": "4"})
        yield "text", sorted(str(sub).splitlines())
        yield "absent", raises(KeyError, lambda: sub["absent"])
        sub = self.htcondor.Submit("# note\na = 1\nA = $(a) 2\nb = x \\\n  y\n+C = 3\nqueue 2 name in (p, q)\n")
        yield "parsed", [sorted(item for item in sub.items()), sub.getQArgs()]
        yield "not a statement", raises(ValueError, lambda: self.htcondor.Submit("nonsense"))

    def macros(self):
        sub = self.htcondor.Submit(
            "executable = bin/tool.sh\nn = 4\ninput = no/such/file\nlabel = $Fn(executable)-$INT(n,%03d)\n"
            'arguments = "$(label) $(Cluster).$(Process) $(absent:default) \\x $(DOLLAR)"\n'
        )
        yield "expanded", [sub.expand(name) for name in ("n", "label", "arguments")]

    def items(self):
        Path("a.dat").touch()
        Path("b.dat").touch()
        Path("rows").write_text("1 one\n2 two, and more\n")
        for arguments in ("3 in (a, b)", "x,y from rows", "x,y from (\n1 2\n3 4\n)", "file matching *.dat"):
            yield arguments, list(self.htcondor.Submit(f"a = 1\nqueue {arguments}\n").itemdata())
        sub = self.htcondor.Submit("a = 1")
        sub.setQArgs("size in (1, 2)")
        yield "replaced", [sub.getQArgs(), list(sub.itemdata())]

    def classads(self):
        classad = self.classad
        text = "a \"b\" \\ 'c'\n\té"
        yield "quoted", [classad.quote(text[:-1]), classad.unquote(classad.quote(text))]
        ad = classad.ClassAd({"Int": 1, "Text": text, "List": [1, "x"], "Sum": classad.ExprTree("Int + 1")})
        yield "values", [ad["int"], ad["TEXT"], ad["List"], str(ad["Sum"]), ad.eval("Sum"), sorted(ad), len(ad)]
        ad = classad.ClassAd('[ a = 1.5; b = a * 2; c = [ d = "];" ]; e = undefined ]')
        yield "parsed", [ad["a"], ad.eval("b"), ad["c"]["d"], ad["e"] == classad.Value.Undefined, str(ad.lookup("b"))]
        for expression in ("-1 + 3", 'strcat("a\\n", 1)', 'regexp("^a", "ab")', "7 / 2.0"):
            yield expression, classad.ExprTree(expression).eval()
        yield "scope", classad.ExprTree("a > 1").eval(ad)
        yield "undefined", classad.ExprTree("absent").eval() is classad.Value.Undefined
        yield "error", classad.ExprTree("1 / 0").eval() is classad.Value.Error
        yield "syntax", raises(Exception, lambda: classad.ExprTree("1 +"))
        yield "lines", [dict(ad) for ad in classad.parseAds('A = 1\nB = "x\\y \\"z\\""\n\nA = 2\n')]

    def jobs(self):
        Path("job.sh").write_text('echo "$2"; exit $1\n')
        commands = {**SHELL, "arguments": "\"job.sh $(code) '$(text)'\"", "output": "out.$(Process)", "log": "jobs.log"}
        items = [{"code": "0", "text": "a, b $HOME `c`"}, {"code": "3", "text": "(d) e"}]
        result = self.schedd.submit(self.htcondor.Submit(commands), count=2, itemdata=iter(items))
        yield "result", [result.first_proc(), result.num_procs(), result.clusterad()["ClusterId"] == result.cluster()]
        mine = f"ClusterId == {result.cluster()}"
        yield "history", rows(self.finished(mine, 4), "ProcId", "JobStatus", "ExitCode", "ExitBySignal")
        yield "output", [Path(f"out.{proc}").read_text() for proc in range(4)]
        order = [ad["ProcId"] for ad in self.schedd.history(mine, ["ProcId"], match=4)]
        since = self.classad.ExprTree(f"{mine} && ProcId == {order[2]}")
        yield "since", [ad["ProcId"] for ad in self.schedd.history(mine, ["ProcId"], since=since)] == order[:2]
        yield "match", len(list(self.schedd.history(mine, ["ProcId"], match=1)))
        yield "events", self.events("jobs.log", "ReturnValue", "TerminatedNormally", "RequestMemory")

    def events(self, path, *names):
        skipped = (self.htcondor.JobEventType.IMAGE_SIZE, self.htcondor.JobEventType.FILE_TRANSFER)
        with self.htcondor.JobEventLog(path) as log:
            events = [event for event in log.events(stop_after=0) if event.type not in skipped]
        events.sort(key=lambda event: event.proc)
        return [
            " ".join(map(str, [e.proc, e.type.name, e["MyType"], *(e[n] for n in names if n in e)])) for e in events
        ]

    def actions(self):
        action, quote = self.htcondor.JobAction, self.classad.quote
        cluster, mine = self.submit({**NEVER_RUNS, "log": "actions.log", "+Sum": "ProcId + 1"}, count=3)
        first, absent = f"{cluster}.0", f"{cluster}.9"
        yield "idle", rows(self.schedd.query(mine, ["ProcId", "JobStatus"]), "ProcId", "JobStatus", "Cmd")
        yield "limit", len(self.schedd.query(mine, ["ProcId"], limit=2))
        kept = self.schedd.query(mine, ["ProcId"], lambda ad: ad if ad["ProcId"] == 1 else None)
        yield "callback", rows(kept, "ProcId")
        yield "expression", sorted(ad.eval("Sum") for ad in self.schedd.query(mine, ["ProcId", "Sum"]))
        yield "hold", totals(self.schedd.act(action.Hold, [first]))
        yield "hold again", totals(self.schedd.act(action.Hold, [first, absent]))
        yield "held", rows(self.schedd.query(f"{mine} && JobStatus == 5"), "ProcId", "HoldReasonCode")
        yield "vacate idle", totals(self.schedd.act(action.Vacate, [f"{cluster}.1"]))
        yield "force idle", totals(self.schedd.act(action.RemoveX, [f"{cluster}.1"]))
        text = 'it\'s "$(two)" `words`'
        self.schedd.edit([first], "Note", quote(text))
        self.schedd.edit(mine, "RequestMemory", "96")
        yield "edited", rows(self.schedd.query(mine), "ProcId", "Note", "RequestMemory")
        yield "found by text", rows(self.schedd.query(f"{mine} && Note == {quote(text)}"), "ProcId")
        yield "edit nothing", raises(Exception, lambda: self.schedd.edit(f"{mine} && false", "Note", "1"))
        yield "release", totals(self.schedd.act(action.Release, mine))
        yield "release again", totals(self.schedd.act(action.Release, first))
        yield "no match", totals(self.schedd.act(action.Remove, f"{mine} && false"))
        yield "remove", totals(self.schedd.act(action.Remove, mine))
        yield "removed", rows(self.finished(mine, 3), "ProcId", "JobStatus")
        yield "events", self.events("actions.log", "HoldReasonCode")
        yield "bad constraint", raises(Exception, lambda: self.schedd.query("ProcId =="))

    def counts(self):
        text = "".join(f"{name} = {value}\n" for name, value in NEVER_RUNS.items()) + "queue 3 in (a, b)\n"
        for name, options in {"plain": {}, "count": {"count": 2}, "items": {"itemdata": iter("xyz")}}.items():
            result = self.schedd.submit(self.htcondor.Submit(text), **options)
            self.schedd.act(self.htcondor.JobAction.Remove, f"ClusterId == {result.cluster()}")
            yield name, result.num_procs()

    def transactions(self):
        sub = self.htcondor.Submit({**NEVER_RUNS, "+Name": '"$(Item)"'})
        with self.schedd.transaction() as txn:
            cluster = sub.queue_with_itemdata(txn, 1, iter(["a", "b"])).cluster()
        yield "queued", rows(self.schedd.xquery(f"ClusterId == {cluster}", ["Name"]), "Name")
        self.schedd.act(self.htcondor.JobAction.Remove, f"ClusterId == {cluster}")
        with contextlib.suppress(ZeroDivisionError), self.schedd.transaction() as txn:
            cluster = sub.queue(txn, 2)
            raise ZeroDivisionError
        yield "aborted", len(self.schedd.query(f"ClusterId == {cluster}"))

    def spooling(self):
        Path("sent").write_text("spooled\n")
        commands = {**SHELL, "should_transfer_files": "YES", "transfer_input_files": "sent"}
        result = self.schedd.submit(self.htcondor.Submit(commands, arguments="\"-c 'cp sent back'\""), spool=True)
        self.schedd.spool(result)
        mine = f"ClusterId == {result.cluster()}"
        until(lambda: self.schedd.query(f"{mine} && JobStatus == 4", ["ProcId"]))
        yield "before", Path("back").exists()
        self.schedd.retrieve(mine)
        yield "after", Path("back").read_text()
        self.schedd.act(self.htcondor.JobAction.Remove, mine)

    def dag(self):
        node = {**SHELL, "arguments": "\"-c 'echo $(JOB) >> order'\""}
        Path("node.sub").write_text(str(self.htcondor.Submit(node)).removesuffix("queue\n") + "queue\n")
        Path("two.dag").write_text("JOB a node.sub\nJOB b node.sub\nPARENT a CHILD b\n")
        sub = self.htcondor.Submit.from_dag("two.dag", {"maxjobs": 1, "batch-name": "two", "force": True})
        mine = f"ClusterId == {self.schedd.submit(sub).cluster()}"
        yield "manager", rows(self.finished(mine, 1), "JobUniverse", "JobBatchName", "ExitCode")
        yield "order", Path("order").read_text()
        yield "again without force", raises(Exception, lambda: self.htcondor.Submit.from_dag("two.dag", {}))

    def pool(self):
        htcondor, collector = self.htcondor, self.htcondor.Collector()
        located = collector.locate(htcondor.DaemonTypes.Schedd)
        yield "located", htcondor.Schedd(located).query("false")
        yield "all", [ad["Name"] == located["Name"] for ad in collector.locateAll(htcondor.DaemonTypes.Schedd)]
        machines = collector.query(htcondor.AdTypes.Startd, 'OpSys == "LINUX"', ["OpSys", "Cpus"])
        yield "machines", sorted({(ad["OpSys"], type(ad["Cpus"]).__name__, "Memory" in ad) for ad in machines})
        yield "no machines", collector.query(htcondor.AdTypes.Startd, "Cpus < 0")
        yield "version", [htcondor.version().split()[0], htcondor.platform().split()[0]]
        yield "param", [type(htcondor.param["FULL_HOSTNAME"]).__name__, htcondor.param.get("NO_SUCH_SETTING", "d")]
        for name in ("JobAction.Remove", "JobStatus.HELD", "JobEventType.FILE_TRANSFER", "AdTypes.Submitter"):
            kind, member = name.split(".")
            yield name, int(getattr(getattr(htcondor, kind), member))

    def following(self):
        text = Path("jobs.log").read_text()
        cut = text.index("...\n") + 20
        Path("growing.log").write_text(text[:cut])
        log = self.htcondor.JobEventLog("growing.log")
        first = list(log.events(stop_after=0))
        yield "first", [[event.type.name, event.proc, abs(event.timestamp - time.time()) < 1800] for event in first]
        log = pickle.loads(pickle.dumps(log))
        with open("growing.log", "a") as file:
            file.write(text[cut:])
        yield "each once", len(first) + len(list(log.events(stop_after=0))) == text.count("...\n")
        yield "absent", raises(OSError, lambda: self.htcondor.JobEventLog("absent.log"))


def main():
    answers = {}
    # `items` is left to version 1, because HTCondor 24 changed the results of version 2.
    common = ["mapping", "macros", "classads", "jobs", "following", "actions", "counts", "dag", "pool"]
    for suffix, parts in {"": [*common, "items", "transactions"], "2": [*common, "spooling"]}.items():
        os.mkdir(f"htcondor{suffix}")
        os.chdir(f"htcondor{suffix}")
        scenario = Scenario(suffix)
        for part in parts:
            # Some versions of the bindings print what they submit.
            with contextlib.redirect_stdout(sys.stderr):
                answers.update({f"htcondor{suffix} {part}: {name}": value for name, value in getattr(scenario, part)()})
        os.chdir("..")
    print("{\n" + ",\n".join(f"  {json.dumps(name)}: {json.dumps(value)}" for name, value in answers.items()) + "\n}")


if __name__ == "__main__":
    main()
