"""Reads the cases in `cases/`.

`=== NAME` starts a case: a Bash script that uses `prelude.sh`, followed by its files.
`--- PATH` starts a file, in which `@DIR@` stands for the case's directory. A file that starts with
`#!` is executable. Every case gets the files before the first case of its topic, and `probe.sh`.
"""

import hashlib
import re
from dataclasses import dataclass
from pathlib import Path

_HERE = Path(__file__).parent


@dataclass(frozen=True)
class Case:
    topic: str
    name: str
    script: str
    files: dict[str, str]

    def digest(self) -> str:
        """Changes with the case, which makes its recorded answer obsolete."""
        content = repr((self.script, sorted(self.files.items())))
        return hashlib.sha256(content.encode()).hexdigest()[:8]


def read_all() -> list[Case]:
    probe = {"probe.sh": (_HERE / "probe.sh").read_text()}
    cases = []
    for path in sorted(_HERE.glob("cases/*.txt")):
        preamble, sections = _split(path.read_text(), "===")
        _, shared = _split(preamble, "---")
        for name, body in sections.items():
            script, files = _split(body, "---")
            cases.append(Case(path.stem, f"{path.stem}/{name}", script, probe | shared | files))
    return cases


def _split(text: str, marker: str) -> tuple[str, dict[str, str]]:
    """The text before the first marker, and the named sections."""
    head, *rest = re.split(rf"^{marker} (\S+)\n", text, flags=re.MULTILINE)
    names, bodies = rest[::2], [re.sub(r"\n+\Z", "\n", body) for body in rest[1::2]]
    if len(set(names)) != len(names):
        raise ValueError(f"a name occurs twice among {', '.join(names)}")
    return head, dict(zip(names, bodies))
