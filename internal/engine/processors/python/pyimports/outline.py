# Answers questions about a module from its syntax tree. None of the module's code runs.
import _ast  # the module ast takes milliseconds to import


class Outline:
    """A module's imports and names. With folders, it follows imports into their files."""

    DEFINITIONS = _ast.FunctionDef, _ast.AsyncFunctionDef, _ast.ClassDef

    def __init__(self, text, folder="", folders=None):
        self.tree = compile(text, "", "exec", _ast.PyCF_ONLY_AST, True)
        self.folder, self.folders, self.names = folder, folders, self.bindings(self.tree)

    def walk(self, node, skip=_ast.expr):
        """Returns a node and those below it, except below the types in skip."""
        nodes = [node]
        for node in nodes:
            for value in () if isinstance(node, skip) else vars(node).values():
                nodes += [part for part in (value if type(value) is list else [value]) if isinstance(part, _ast.AST)]
        return nodes

    def imports(self):
        """Returns the top-level name of each absolute import, and the dots of each relative one."""
        found = set()
        for node in self.walk(self.tree):
            if type(node) is _ast.Import:
                found.update(alias.name.split(".")[0] for alias in node.names)
            elif type(node) is _ast.ImportFrom:
                found.add("." * node.level or node.module.split(".")[0])
        return sorted(found)

    def bindings(self, scope):
        """Returns each name's last value: a node, an import's level and path, or None if it is uncertain."""
        names = {}
        for statement in scope.body:
            for node in self.walk(statement, self.DEFINITIONS):
                certain = node is statement or None
                if isinstance(node, self.DEFINITIONS):
                    names[node.name] = certain and node
                elif type(node) is _ast.Name and type(node.ctx) is _ast.Store:
                    names[node.id] = statement.value if node in getattr(statement, "targets", ()) else None
                elif type(node) is _ast.Import:
                    for alias in node.names:
                        path = alias.name.split(".")
                        names[alias.asname or path[0]] = certain and (0, path if alias.asname else path[:1])
                elif type(node) is _ast.ImportFrom:
                    path = node.module.split(".") if node.module else []
                    for alias in node.names:
                        names = dict.fromkeys(names) if alias.name == "*" else names
                        names[alias.asname or alias.name] = certain and (node.level, path + [alias.name])
        return names

    def kind(self, function):
        """Returns "async" or "plain" for a dotted name, or "unknown" if only its value can tell."""
        first, *rest = function.split(".")
        try:
            module, found = self.follow(self.names.get(first), rest)
            if type(found) is _ast.AsyncFunctionDef:
                return "async"
            return "plain" if found and not any(map(module.may_make_async, getattr(found, "decorator_list", ()))) else "unknown"
        except (RecursionError, SyntaxError, ValueError):  # as in f = partial(f)
            return "unknown"

    def may_make_async(self, decorator):
        _, found = self.follow(getattr(decorator, "func", decorator), [])
        return _ast.AsyncFunctionDef in map(type, self.walk(found)) if found else self.folders is None

    def follow(self, value, attributes):
        """Returns the module and the def that a call of a value's attribute runs. The def may be None."""
        kind, method = type(value), attributes or ["__call__"]
        if kind is _ast.Name:
            return self.follow(self.names.get(value.id), attributes)
        if kind is _ast.Attribute:
            return self.follow(value.value, [value.attr] + attributes)
        if kind is _ast.Call and value.args and getattr(value.func, "attr", getattr(value.func, "id", "")) == "partial":
            return self.follow(value.args[0], attributes)
        if kind is _ast.Call:  # of a class
            return self.follow(value.func, method)
        if kind is _ast.ClassDef:
            members = self.bindings(value)
            if method[0] in members:
                return self.follow(members[method[0]], method[1:])
            return self.follow(value.bases[0] if value.bases else None, method)
        if kind is tuple and self.folders:
            return self.follow_import(value[0], value[1] + attributes)
        return self, value if kind in (*self.DEFINITIONS, _ast.Lambda) and not attributes else None

    def follow_import(self, level, path):
        for folder in [self.folder + "/.." * (level - 1)] if level else self.folders:
            for n in reversed(range(1, len(path))):
                for ending in ("/__init__.py", ".py"):
                    try:
                        with open("/".join([folder] + path[:n]) + ending, "rb") as file:
                            module = Outline(file.read(), file.name.rpartition("/")[0], self.folders)
                    except OSError:
                        continue
                    return module.follow(module.names.get(path[n]), path[n + 1:])
        return self, None
