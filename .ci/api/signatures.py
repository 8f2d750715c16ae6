"""Writes an item's shape as text that changes only if a program could notice.

The text omits the names of parameters, numbers the generic ones, sorts bounds and expands the
workspace's type aliases. The caller chooses the name of each type and trait.
"""

from collections.abc import Callable, Iterable
from typing import Any

from workspace import Item, Json, Workspace


def enclosed(opening: str, parts: Iterable[str], closing: str) -> str:
    text = ", ".join(part for part in parts if part)
    return f"{opening}{text}{closing}" if text else ""


class Printer:
    """Prints the types of one crate's JSON. `scope` has the text of each generic parameter."""

    def __init__(
        self, workspace: Workspace, crate: str, name_of: Callable[[Item], str], scope: dict[str, str]
    ) -> None:
        self.workspace, self.crate, self.name_of, self.scope = workspace, crate, name_of, scope

    def within(self, parameters: list[Json]) -> "Printer":
        scope = dict(self.scope)
        for parameter in parameters:
            if not parameter["kind"].get("type", {}).get("is_synthetic"):
                letter = "'l" if "lifetime" in parameter["kind"] else "T"
                scope[parameter["name"]] = f"{letter}{len(scope.keys() - {'Self'})}"
        return Printer(self.workspace, self.crate, self.name_of, scope)

    def lifetime(self, name: str | None) -> str:
        return "" if name in (None, "'_") else self.scope.get(str(name), str(name))

    def term(self, term: Json | str) -> str:
        if isinstance(term, str):
            return "_"
        ((kind, value),) = term.items()
        if kind == "lifetime":
            return self.lifetime(value)
        if kind == "type":
            return self.type(value)
        return str(value["value"] or self.scope.get(value["expr"], value["expr"]))

    def arguments(self, arguments: Any) -> str:
        if not isinstance(arguments, dict):
            return "(..)" if arguments else ""
        if call := arguments.get("parenthesized"):
            return f"({', '.join(map(self.type, call['inputs']))}){self.output(call['output'])}"
        angled = arguments["angle_bracketed"]
        constraints = []
        for it in angled["constraints"]:
            ((kind, value),) = it["binding"].items()
            binding = f" = {self.term(value)}" if kind == "equality" else f": {self.bounds(value)}"
            constraints.append(it["name"] + self.arguments(it["args"]) + binding)
        return enclosed("<", [*map(self.term, angled["args"]), *sorted(constraints)], ">")

    def path(self, path: Json) -> str:
        item = self.workspace.find(self.crate, path["id"])
        if item.kind != "type_alias":
            return self.name_of(item) + self.arguments(path["args"])
        given = path["args"]["angle_bracketed"]["args"] if path["args"] else []
        lifetimes = (self.term(it) for it in given if "lifetime" in it)
        others = (self.term(it) for it in given if "lifetime" not in it)
        alias = Printer(self.workspace, item.crate, self.name_of, {})
        for parameter in item.inner["generics"]["params"]:
            if "lifetime" in parameter["kind"]:
                alias.scope[parameter["name"]] = next(lifetimes, "")
            else:
                alias.scope[parameter["name"]] = next(others, "") or alias.default(parameter)
        return alias.type(item.inner["type"])

    def default(self, parameter: Json) -> str:
        (details,) = parameter["kind"].values()
        default = details.get("default")
        return self.type(default) if isinstance(default, dict) else default or ""

    def binder(self, parameters: list[Json]) -> tuple["Printer", str]:
        inner = self.within(parameters)
        return inner, enclosed("for<", (inner.scope[it["name"]] for it in parameters), "> ")

    def bound(self, bound: Json) -> str:
        ((kind, value),) = bound.items()
        if kind == "outlives":
            return self.lifetime(value) or "'_"
        if kind == "use":
            names = (name for it in value for name in it.values())
            return f"use<{', '.join(sorted(self.scope.get(name, name) for name in names))}>"
        inner, binder = self.binder(value["generic_params"])
        return binder + ("?" if value.get("modifier") == "maybe" else "") + inner.path(value["trait"])

    def bounds(self, bounds: list[Json]) -> str:
        return " + ".join(sorted(map(self.bound, bounds)))

    def type(self, described: Json | str) -> str:
        if isinstance(described, str):
            return "_"
        ((kind, it),) = described.items()
        match kind:
            case "resolved_path":
                return self.path(it)
            case "generic" | "primitive":
                return self.scope.get(it, str(it))
            case "tuple":
                return f"({', '.join(map(self.type, it))}{',' if len(it) == 1 else ''})"
            case "slice":
                return f"[{self.type(it)}]"
            case "array":
                return f"[{self.type(it['type'])}; {self.scope.get(it['len'], it['len'])}]"
            case "borrowed_ref":
                words = [self.lifetime(it["lifetime"]), "mut" * it["is_mutable"], self.type(it["type"])]
                return "&" + " ".join(filter(None, words))
            case "raw_pointer":
                return f"*{'mut' if it['is_mutable'] else 'const'} {self.type(it['type'])}"
            case "impl_trait":
                return f"impl {self.bounds(it)}"
            case "dyn_trait":
                outlives = [{"outlives": it["lifetime"]}] if it["lifetime"] else []
                return f"dyn {self.bounds([{'trait_bound': trait} for trait in it['traits']] + outlives)}"
            case "function_pointer":
                inner, binder = self.binder(it["generic_params"])
                return binder + inner.function(it, "")
            case "qualified_path":
                # Rustdoc leaves the trait's path empty in `T::Item`, but its id is right.
                trait = f" as {self.path({**it['trait'], 'args': None})}" if it["trait"] else ""
                return f"<{self.type(it['self_type'])}{trait}>::{it['name']}{self.arguments(it['args'])}"
        raise ValueError(f"rustdoc describes a type as {kind!r}; add that kind to {__file__}")

    def output(self, described: Json | None) -> str:
        return "" if described in (None, {"tuple": []}) else f" -> {self.type(described or {})}"

    def function(self, function: Json, parameters: str) -> str:
        header, signature = function["header"], function["sig"]
        words = [word for word in ("const", "async", "unsafe") if header[f"is_{word}"]]
        words += [] if header["abi"] == "Rust" else [f"extern {header['abi']}"]
        inputs = ["self: " * (name == "self") + self.type(it) for name, it in signature["inputs"]]
        return " ".join([*words, f"fn{parameters}({', '.join(inputs)}){self.output(signature['output'])}"])

    def generics(self, generics: Json) -> tuple["Printer", str, str]:
        """Returns the printer for the item's body, its parameters, and all bounds as a `where` clause."""
        inner = self.within(generics["params"])
        parameters, clauses = [], set()
        for parameter in generics["params"]:
            ((kind, details),) = parameter["kind"].items()
            if details.get("is_synthetic"):
                continue
            name = inner.scope[parameter["name"]]
            clauses |= {f"{name}: {inner.bound(it)}" for it in details.get("bounds", [])}
            clauses |= {f"{name}: {inner.lifetime(it)}" for it in details.get("outlives", [])}
            text = f"const {name}: {inner.type(details['type'])}" if kind == "const" else name
            parameters.append(text + enclosed(" = ", [inner.default(parameter)], ""))
        for predicate in generics["where_predicates"]:
            if it := predicate.get("bound_predicate"):
                bound, binder = inner.binder(it["generic_params"])
                clauses |= {f"{binder}{bound.type(it['type'])}: {bound.bound(b)}" for b in it["bounds"]}
            elif it := predicate.get("lifetime_predicate"):
                clauses |= {f"{inner.lifetime(it['lifetime'])}: {inner.lifetime(b)}" for b in it["outlives"]}
        return inner, enclosed("<", parameters, ">"), enclosed(" where ", sorted(clauses), "")

    def impl(self, impl: Item) -> tuple["Printer", str]:
        """Returns the printer for an impl's items, and its header."""
        inner, parameters, clauses = self.generics(impl.inner["generics"])
        inner.scope["Self"] = inner.type(impl.inner["for"])
        trait = f"{inner.path(impl.inner['trait'])} for " if impl.inner["trait"] else ""
        return inner, f"impl{parameters} {trait}{inner.scope['Self']}{clauses}"

    def fields(self, item: Item) -> tuple[str, list[Item]]:
        """Returns the brackets of a struct, union or variant, and all its fields."""
        shape = item.inner.get("kind", {"plain": item.inner})
        if isinstance(shape, str):
            return "", []
        ((kind, value),) = shape.items()
        brackets, keys = ("()", value) if kind == "tuple" else ("{}", value["fields"])
        return brackets, self.workspace.children(item, keys)

    def shape(self, item: Item) -> dict[str, str]:
        """Maps "" to the item's own signature, and the names of its fields, variants or trait items to theirs.

        The signature lists the members if a program can depend on there being no others.
        """
        it = item.inner
        inner, parameters, clauses = self, "", ""
        if isinstance(it, dict) and "generics" in it:
            inner, parameters, clauses = self.generics(it["generics"])
        if item.kind in ("struct", "union", "enum"):
            names = [inner.scope[parameter["name"]] for parameter in it["generics"]["params"]]
            inner.scope["Self"] = self.name_of(item) + enclosed("<", names, ">")
        members: dict[str, str] = {}
        match item.kind:
            case "function":
                text = inner.function(it, parameters)
            case "constant" | "assoc_const" | "static":
                word = "const" if item.kind != "static" else "static mut" if it["is_mutable"] else "static"
                text = f"{word}: {self.type(it['type'])}"
            case "type_alias" | "assoc_type":
                text = f"type{parameters}{enclosed(': ', [inner.bounds(it.get('bounds', []))], '')}"
                text += f" = {inner.type(it['type'])}" if it["type"] else ""
            case "struct" | "union" | "variant":
                brackets, fields = self.fields(item)
                public = [field for field in fields if field.is_public or item.kind == "variant"]
                members = {f".{field.name}": inner.type(field.inner) for field in public}
                body = brackets[:1] + ", ".join(sorted(field.name for field in fields)) + brackets[1:]
                is_closed = item.is_exhaustive and len(public) == len(fields)
                name = item.name if item.kind == "variant" else self.name_of(item)
                text = f"{item.kind} {name}{parameters} {body if is_closed else '{..}'}".rstrip()
                if it.get("discriminant"):
                    text += f" = {it['discriminant']['value']}"
            case "enum":
                variants = self.workspace.children(item, it["variants"])
                for variant in variants:
                    members |= inner.variant(variant)
                body = ", ".join(sorted(variant.name for variant in variants)) if item.is_exhaustive else ".."
                text = f"enum {self.name_of(item)}{parameters} {{{body}}}"
            case "trait":
                children = self.workspace.children(item, it["items"])
                members = {child.name: inner.shape(child)[""] for child in children}
                required = ", ".join(sorted(child.name for child in children if not has_default(child)))
                text = "unsafe " * it["is_unsafe"] + "dyn-compatible " * it["is_dyn_compatible"]
                text += f"trait {self.name_of(item)}{parameters}"
                text += f"{enclosed(': ', [inner.bounds(it['bounds'])], '')} requiring {{{required}}}"
            case "external":
                text = f"use {item.key}"
            case _:
                text = item.kind
        return {"": text + clauses, **members}

    def variant(self, variant: Item) -> dict[str, str]:
        name = variant.name + ("" if variant.inner["kind"] == "plain" else "{}")
        fields = self.shape(variant)
        text = fields.pop("")
        if variant.is_exhaustive:
            return {name: text + enclosed(" of ", (fields[field] for field in sorted(fields)), "")}
        return {name: text} | {variant.name + field: fields[field] for field in fields}


def has_default(item: Item) -> bool:
    return bool(item.inner[{"function": "has_body", "assoc_const": "value", "assoc_type": "type"}[item.kind]])
