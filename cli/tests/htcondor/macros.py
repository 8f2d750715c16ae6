"""Generates submit files that combine macros, functions and item lists, from a fixed seed.

Every row has a value for every variable. HTCondor fills the others with leftovers, which the cases
`language/short-row` and `language/variable-after-its-list` show.
"""

from random import Random

from case import Case

TOPIC = "macros"

_SEED = 1
_COUNT = 300
_DEFINITIONS = {
    "n": "2",
    "sum": "$(n) * 3 + 1",
    "half": "2.5",
    "word": "alpha",
    "pair": "left right",
    "list": "red,green,blue",
    "path": "data/run.1/file.tar.gz",
    "which": "word",
    "late": "$(word)-$(Process)",
}
_FILES = {name: "" for name in ("a.dat", "b.dat", "c.dat", "alpha.txt", "d.dat.d/inner.dat")}
_WORDS = ["a", "b7", "x.txt", "dir/y.csv", "-v", "k=v", "007", "1.50", "$(word)", "$(pair)", "$(n)"]
_RARE_WORDS = ["$(list)", "$(late)", "$(unset)", "$(unset:z)", "$INT(sum)", "$Fn(path)", "a#b"]
_GLOBS = ["*.dat", "[ab].dat", "*.txt *.dat", "$(word).*", "*.dat*", "*/*.dat", "a.* *.dat", "*.no"]
_SLICES = ["[1:]", "[:2]", "[::2]", "[1:3]", "[-2:]", "[:-1]", "[1::2]", "[5:]", "[$(n):]"]
_NUMBERS = ["Process", "ProcId", "Step", "Row", "ItemIndex", "n", "sum"]
_FIXED = [
    "$(late)",
    "$($(which))",
    "$(unset)",
    "$(unset:fallback)",
    "$(unset:$(word))",
    "$(WORD)",
    "$(DOLLAR)(word)",
    "$ENV(USER)",
    "$ENV(UNSET:none)",
    "$REAL(half,%.2f)",
    "$INT(half)",
    "$CHOICE(n,list)",
    "$CHOICE(Step,p,q,r)",
    "$EVAL(sum)",
    "$Fdb(path)",
    "$BASENAME(path)",
    "$DIRNAME(path)",
]


def generate() -> list[Case]:
    return [_case(number) for number in range(_COUNT)]


def _case(number: int) -> Case:
    random = Random(_SEED * _COUNT + number)
    queue, variables, files = _queue(random)
    parts = [f"$({variable})" for variable in variables]
    parts += [_use(random, variables) for _ in range(random.randint(1, 2))]
    lines = [*_statements(random, variables), f'+Probe = "$(Process)|{"|".join(parts)}"', queue]
    if random.random() < 0.1:
        lines += ["word = second", f"queue {','.join(variables)} from (", "p q r", ")"]
    used = " ".join([*lines, *files.values()]).lower()
    # `sum`, `which` and `late` refer to `n` and `word`.
    needed = [name for name in _DEFINITIONS if name in used or name in ("n", "word")]
    lines = ["executable = /bin/true", *(f"{k} = {_DEFINITIONS[k]}" for k in needed), *lines]
    files["j.sub"] = "\n".join(lines) + "\n"
    return Case(TOPIC, f"{TOPIC}/{number:03}", "expand j.sub\n", files)


def _statements(random: Random, variables: list[str]) -> list[str]:
    """Changes to the definitions."""
    first = variables[0] if variables else "Item"
    changes = [
        ["word = $(word)+more"],
        ["if defined word", "word = defined", "else", "word = undefined", "endif"],
        ["if $(n) > 5", "n = 0", "elif $(n) == 2", "n = 1", "endif"],
        [f"{first} = shadowed"],
        ["word = one \\", "   two"],
    ]
    return random.choice(changes) if random.random() < 0.25 else []


def _use(random: Random, variables: list[str]) -> str:
    text = random.choice([*variables, *variables, "path"])
    number = random.choice(_NUMBERS)
    return random.choice(
        [
            random.choice(_FIXED),
            random.choice(_FIXED),
            f"$({number})",
            f"$INT({number},{random.choice(['%03d', '%x', '%d'])})",
            f"$F{random.choice(['n', 'x', 'nx', 'p', 'd', 'pn', 'xb'])}({text})",
            f"$SUBSTR({text},{random.choice(['1', '-2', '0,2', '1,-1'])})",
            f"$({text}:default)",
        ]
    )


def _queue(random: Random) -> tuple[str, list[str], dict[str, str]]:
    """A queue statement, its variables and the files that it reads."""
    count = random.choice(["", "", "", "", "2 ", "$(n) "])
    form = random.choice(["count", "in", "in", "in", "from", "from", "from", "matching"])
    if form == "count":
        return f"queue {random.choice(['', '3', '$(n)', '$(n) + 1', '$INT(n)'])}", [], {}
    names = random.choice([[], ["x"], ["x"], ["x", "y"], ["x", "y", "z"]])
    if form != "from":
        names = names[:1]
    head = f"queue {count}{random.choice([',', ', ', ' ']).join(names)} {form}"
    part = f" {random.choice(_SLICES)}" if random.random() < 0.25 else ""
    variables = names or ["Item"]
    if form == "matching":
        kind = random.choice(["", "", " files", " files", " dirs"])
        return f"{head}{kind}{part} {random.choice(_GLOBS)}", variables, dict(_FILES)
    if form == "in":
        words = _words(random, random.randint(2, 4))
        lines = f"(\n{words}\n{_words(random, 1)}\n)"
        return f"{head}{part} {random.choice([words, f'({words})', lines])}", variables, {}
    rows = [_words(random, random.randint(len(variables), 3)) for _ in range(random.randint(2, 4))]
    if random.random() < 0.2:
        rows.insert(1, random.choice(["a , b , c", "# a note", "  p  q  r  ", "a,,c", "'b c' d"]))
    table = "\n".join(rows) + "\n"
    source = random.choice([f"(\n{table})", "alpha.list", "$(word).list", "cat alpha.list |"])
    return f"{head}{part} {source}", variables, {"alpha.list": table}


def _words(random: Random, count: int) -> str:
    words = [random.choice(_RARE_WORDS if random.random() < 0.15 else _WORDS) for _ in range(count)]
    return random.choice([" ", ",", ", ", "\t"]).join(words)
