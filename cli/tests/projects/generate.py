"""Runs generated programs through every command, beside the same programs in a local copy.

Usage, as root: generate.py ALLOT FIRST_SEED N_SEEDS [DOOR...]

A command must end with the local result, or with a message that names the difference.
"""

import collections
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from cases import STATE, Case
from doors import DOORS, Local, wait_for
from program import ARCHIVES, attributes

PYTHON_CLIENT = Path(__file__).parents[3] / "client/python/src"


def read_tree(base):
    """The text of each file by its path. Git's own files are those of the generator's choice only."""
    files = {}
    for directory, directories, names in os.walk(base):
        skipped = ("projects", "runs") if directory.endswith(".cache/allotment") else ("__pycache__", "objects", "hooks")
        directories[:] = [it for it in directories if it not in skipped]
        for path in (Path(directory, it) for it in names + directories if not it.endswith(".py")):
            if path.is_symlink():
                files[str(path.relative_to(base))] = f"link to {path.readlink()}"
            elif path.is_file():
                files[str(path.relative_to(base))] = path.read_text(errors="replace")
    return files


def read_attributes(base, files):
    """Those of these files and of their directories, and whether each file has further names."""
    paths = {above for it in files for above in (Path(it), *Path(it).parents)}
    present = (it for it in paths if (base / it).exists() and not (base / it).is_symlink())
    return {it: (*attributes(base / it), (base / it).is_file() and (base / it).stat().st_nlink > 1) for it in present}


def lines_of(tree):
    lines = ((line, path) for path, text in tree.items() for line in text.splitlines())
    return {line: path for line, path in lines if line.startswith(("user ", "secret ", "result "))}


class Comparison:
    """One command's result beside the local ones."""

    def __init__(self, case, base, said):
        self.case, self.base, self.said = case, base, said
        self.words = {it.rstrip("/.") for it in re.split(r"[\s,;:`'\"()!]+", said)}
        self.faults = []
        # What the user has excluded does not travel, even if it is a small result.
        excluded = case.top / ".allotignore"
        self.lacks_checkpoints = excluded.exists() and "*.pt" in excluded.read_text() and re.search(r"(ck/\S*|\*\.pt) \(ignored\)", said)
        if self.lacks_checkpoints:
            self.words.add("ck")

    def is_named(self, path):
        """Whether a message has the path or one of its directories, in any spelling."""
        top = self.case.top
        spellings = {str((top / path).resolve())}
        for it in (top / path, (top / path).resolve()):
            if it.is_relative_to(self.case.outside):
                it = top / "out" / it.relative_to(self.case.outside)
            for above in (above for above in (it, *it.parents) if above.is_relative_to(top) and above != top):
                spellings |= {str(above), str(above.relative_to(top))}
            spellings |= {str(above) for above in it.parents if above.parent == top.parent and above != top}
        # A script's pattern stands for its directory.
        if Path(path).is_absolute() and Path(path).parent.name == "tables":
            spellings.add(str(Path(path).parent))
        return bool(spellings & self.words) or self.case.top == self.case.home and "home" in self.words

    def is_left_out(self, path):
        return any(re.search(rf" {re.escape(str(it))}/? (has changed, but is left out )?\(ignored\)", self.said) for it in (Path(path), *Path(path).parents))

    def require(self, is_met, kind, detail):
        if not is_met:
            self.faults.append((kind, detail))

    def compare_reports(self, steps, local, remote):
        self.require(remote, "the program has not ended", "")
        for (verb, spelling, path), expected, seen in zip(steps, local["seen"], remote["seen"] if remote else [], strict=False):
            self.require("secret " not in str(seen), "a secret has travelled", path)
            paths = [path]
            if verb == "list" and isinstance(seen, list):
                paths = [f"{path}/{it}" for it in set(seen) ^ set(expected)]
            is_explained = seen == expected or all(map(self.is_named, paths))
            self.require(is_explained, f"{verb} differs silently ({spelling})", f"{path}: {seen!s:.60} for {expected!s:.60}")

    def compare_state(self, steps, local, remote, trees):
        """Small results travel with the next command, so a single program goes on as it does locally."""
        for n, (verb, _, path) in enumerate(steps):
            if verb == "checkpoint" and self.lacks_checkpoints:
                continue
            if verb in STATE and local and remote:
                self.require(local["seen"][n] == remote["seen"][n], f"{verb} does not go on", f"{remote['seen'][n]} for {local['seen'][n]}")
            if verb in ("checkpoint", "reshape"):
                top = (self.case.top / path).relative_to(self.base)
                expected, found = ({name: text for name, text in it.items() if Path(name).is_relative_to(top)} for it in trees)
                self.require(found == expected, f"{verb} ends differently", f"{found} for {expected}")

    def name_hard_links(self, copy):
        """A message about a file holds for all its names."""
        files = [it for it in read_tree(copy) if not (copy / it).is_symlink() and (copy / it).stat().st_nlink > 1]
        named = {(copy / it).stat().st_ino for it in files if self.is_named(self.base / it)}
        self.words |= {str(self.base / it) for it in files if (copy / it).stat().st_ino in named}

    def compare_attributes(self, copy, files):
        expected, found = read_attributes(copy, files), read_attributes(self.base, files)
        for path in expected.keys() & found.keys():
            is_explained = expected[path] == found[path] or self.is_named(self.base / path)
            self.require(is_explained, "attributes differ silently", f"{path}: {found[path]} for {expected[path]}")

    def find_results(self, report, after):
        """That a path was left out does not explain why its result is missing."""
        for line, path in report["left"].items():
            names = re.findall(r"(\S+) does not come back", self.said)
            is_reported = any(f"/{it}/" in f"/{path}/" or it == str((self.case.top / path).resolve()) for it in names)
            self.require(line in lines_of(after) or is_reported, "a result is lost", path)

    def compare_trees(self, steps, before, edited, locals_, after, sizes_seen):
        kept, local_lines = lines_of(after), [lines_of(it) for it in locals_]
        for line, path in lines_of(edited).items():
            was_seen = sizes_seen is None or len(edited[path]) in sizes_seen
            # An interruption destroys this locally too, but there only the user causes one. A local
            # program also has the user's /tmp, and the user's files outside the project.
            is_at_risk = steps[0][0] in ("rewrite", "park") or Path(steps[0][2]).is_absolute()
            may_go = was_seen and not is_at_risk and any(line not in it for it in local_lines)
            self.require(line in kept or may_go, "a user's file is lost", path)
        for path in self.case.protected:
            path = str((self.case.top / path).resolve().relative_to(self.base))
            self.require(after.get(path) == before.get(path), "a protected file has changed", path)
        archived = {Path(path).name: path for verb, _, path in steps if verb in ARCHIVES}
        for path in set().union(*locals_, edited):
            changed = {it.get(path) for it in locals_} - {edited.get(path)}
            is_local = (changed or {edited.get(path)}) == {after.get(path)}
            # A file that was left out cannot be archived.
            source = archived.get(Path(path).name) if Path(path).parent.name.endswith("archive") else None
            is_named = self.is_named(self.base / path) or source and self.is_left_out(source)
            self.require(is_local or is_named, "a result differs silently", path)


class Experiment:
    """One case through one door."""

    def __init__(self, seed, door, directories, environment):
        self.base, self.scratch = (Path(tempfile.mkdtemp(dir=it)) for it in directories)
        self.case, self.environment = Case(seed, self.base), environment
        self.case.create()
        self.door = door(self.case, environment)

    def plan(self, name, stage):
        """Return the program's argument, which must not look like a path, and its gate."""
        gate = Path(tempfile.mkdtemp(dir=self.scratch))
        gate.chmod(0o777)
        if not stage.edits_meanwhile and not stage.interruption and not stage.deleted:
            (gate / "open").touch()
        plan = {"name": name, "steps": stage.steps, "top": str(self.case.top), "gate": str(gate)}
        return json.dumps(plan).encode().hex(), gate

    def run_locally(self, name, stage, item):
        copy = self.scratch / f"copy-{name}-{item}"
        subprocess.run(["cp", "-a", self.base, copy], check=True)
        local, (plan, gate) = Local(self.case, self.environment, self.base, copy), self.plan(name, stage)
        if stage.interruption in ("hold", "remove"):
            local.start(plan, item)
            wait_for("the local program", (gate / f"reached-{item}").exists)
            local.process.terminate()
            local.finish()
        (gate / "open").touch()
        if stage.interruption == "remove":
            return None, read_tree(copy)
        local.start(plan, item)
        return local.finish()[0][item], read_tree(copy)

    def run_stage(self, name, stage):
        if stage.setting:
            with (self.case.top / "program.py").open("a") as file:
                print(stage.setting, file=file)
            self.door.close()
            self.door = type(self.door)(self.case, self.environment)
        case, door = self.case, self.door
        for path in stage.edits_before:
            case.write(path)
        before = read_tree(self.base)
        local = {item: self.run_locally(name, stage, item) for item in door.items}
        case.plan, gate = self.plan(name, stage)
        door.start(case.plan, [stage.named] if stage.named else [])
        edited = before
        if not (gate / "open").exists():
            # A map may run its second item only after the first.
            items = door.items if stage.interruption else door.items[:1]
            wait_for("the program", lambda: len(list(gate.glob("reached-*"))) >= len(items))
            for path in stage.edits_meanwhile:
                case.write(path)
            if stage.deleted:
                (case.top / stage.deleted).unlink()
            edited = read_tree(self.base)
            if stage.interruption:
                door.interrupt(stage.interruption)
            (gate / "open").touch()
            if stage.interruption == "hold":
                door.resume()
        remote, said = door.finish()

        comparison, copy = Comparison(case, self.base, said), self.scratch / f"copy-{name}-1"
        comparison.name_hard_links(copy)
        edits = {path: text for path, text in edited.items() if before.get(path) != text}
        for item, (report, _) in local.items():
            if report:
                comparison.compare_reports(stage.steps, report, remote.get(item))
        sizes_seen = None if stage.interruption else {size for it in remote.values() for size in it["replaced"]}
        trees = [{path: text for path, text in (tree | edits).items() if path in edited or path not in before} for _, tree in local.values()]
        after = read_tree(self.base)
        comparison.compare_trees(stage.steps, before, edited, trees, after, sizes_seen)
        if stage.deleted:
            (copy / (case.top / stage.deleted).relative_to(self.base)).unlink()
        comparison.compare_attributes(copy, trees[0].keys() - edits.keys())
        if len(door.items) == 1 and case.top != case.home:
            comparison.compare_state(stage.steps, local[1][0], remote.get(1), (trees[0], after))
        for report in remote.values():
            comparison.find_results(report, after)
        return comparison.faults, said


def start_cluster(allot, homes, data, setup=":"):
    """Its agent and its queue see an empty directory in place of the users' homes."""
    script = f'mount -t tmpfs elsewhere "$0"; {setup}; exec "$@"'
    words = [allot, "local", "--port=0", "--resources=cpus=4,mem=4g", "--data", data]
    cluster = subprocess.Popen(["unshare", "--mount", "sh", "-ec", script, homes, *words], stdout=subprocess.PIPE, text=True)
    addresses = {}
    while "functions" not in addresses:
        if ready := re.match(r"ready (\w+) (\S+)", cluster.stdout.readline() or sys.exit("the cluster has stopped")):
            addresses[ready[1]] = ready[2]
    return cluster, addresses["master"]


def main(allot, first, n_seeds, *doors):
    work = Path(tempfile.mkdtemp())
    homes, scratch, programs = (work / it for it in ("homes", "scratch", "bin"))
    for directory in (homes, scratch, programs):
        directory.mkdir()
    (programs / "allot").symlink_to(Path(allot).resolve())
    cluster, master = start_cluster(programs / "allot", homes, work / "cluster")
    environment = {"PATH": f"{programs}:{os.environ['PATH']}", "ALLOT_MASTER": master, "PYTHONPATH": str(PYTHON_CLIENT)}
    counts, n_commands = collections.Counter(), 0
    try:
        for seed in range(int(first), int(first) + int(n_seeds)):
            for name in doors or DOORS:
                experiment = Experiment(seed, DOORS[name], (homes, scratch), environment)
                for n, stage in enumerate(experiment.case.stages(experiment.door.interruptions)):
                    faults, said = experiment.run_stage(n, stage)
                    n_commands += 1
                    counts.update({(kind, name) for kind, _ in faults})
                    if faults:
                        print(f"seed {seed}, {name}, command {n}: {faults}\n  {experiment.case.script}\n  {stage}\n  {said!r}", flush=True)
                experiment.door.close()
    finally:
        cluster.terminate()
        cluster.wait()
        shutil.rmtree(work)
    for (kind, name), n in sorted(counts.items()):
        print(f"{n:5} {name:9} {kind}")
    print(f"{n_commands} commands")
    return bool(counts)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
