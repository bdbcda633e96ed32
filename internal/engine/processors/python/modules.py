# Imports the function's own module, and provides the module millrace.


class SourceImporter:
    """Imports the function's module from the job's text, since the worker may lack the file."""

    texts = {}  # by path

    def __init__(self, name, path, text):
        self.name, self.path, self.texts[path] = name, path, text

    def find_spec(self, name, path=None, target=None):
        if name != self.name:
            return None
        spec = type(sys.__spec__)(name, self)
        folder, file = os.path.split(os.path.abspath(self.path))
        spec.submodule_search_locations = [folder] if file == "__init__.py" else None
        return spec

    def create_module(self, _):
        return None

    def exec_module(self, module):
        module.__file__ = os.path.abspath(self.path)
        exec(compile(self.texts[self.path], self.path, "exec", dont_inherit=True), vars(module))

    def get_source(self, _):
        return self.texts[self.path]


def run_module(settings):
    if "code_dir" in settings:  # a deployed function, whose module is on this machine
        sys.path[:0] = filter(None, [settings["code_dir"]])
        __import__(settings["path"])
        return sys.modules[settings["path"]]
    name = prepare_import_path(settings)
    sys.meta_path.insert(0, SourceImporter(name, settings["path"], settings["text"]))
    __import__(name)
    return sys.modules[name]


def prepare_import_path(settings):
    """Extends sys.path for the module's imports, and returns its name. enclosingPackageDir in package pyimports finds the same folders."""
    *folders, name = os.path.splitext(os.path.abspath(settings["path"]))[0].split("/")
    try:
        imports = [] if settings["generated"] else Outline(settings["text"]).imports()
    except SyntaxError:  # the import reports it
        imports = []
    levels = max([len(dots) for dots in imports if dots[0] == "."], default=0)
    named = [n for n, folder in enumerate(folders) if folder in imports][-1:]
    top = max(1, min(named + [len(folders) - levels]))
    while top > 1 and levels and os.path.exists("/".join(folders[:top] + ["__init__.py"])):
        top -= 1

    own, root = "/".join(folders) or "/", "/".join(folders[:top]) or "/"
    if settings["search"] == "uploads":
        sys.path.insert(0, os.getcwd())
    if settings["search"] != "never":
        sys.path.insert(len(sys.path) if settings["search"] == "last" else 0, root if levels else own)
        if root != own and not levels and settings["search"] != "last" and os.path.exists("/".join(folders[:top + 1] + ["__init__.py"])):
            sys.path.insert(1, root)  # the module's own package precedes an installed version
        elif root != own:
            sys.path.append(own if levels else root)

    name = name.replace(".", "_")
    if levels and settings["search"] != "never" and os.access(root, os.R_OK):
        return ".".join(folders[top:] + ([] if name == "__init__" else [name]))
    while name in sys.modules or name in getattr(sys, "stdlib_module_names", ()) or name in folders[top:]:
        name += "_"
    return name


def reseed():
    """Reseeds the global random generators. If the module calls seed, all processes would otherwise draw the same numbers."""
    for name, generator in (("random", "_inst"), ("numpy.random.mtrand", "_rand")):
        if hasattr(sys.modules.get(name), generator):
            sys.modules[name].seed()


def is_async(function):
    """Reports whether a call makes a coroutine or an asynchronous generator."""
    while type(function).__name__ == "partial":
        function = function.func
    code = getattr(function, "__code__", None) or getattr(function.__call__, "__code__", None)
    return bool(getattr(code, "co_flags", 0) & (0x80 | 0x200))  # CO_COROUTINE | CO_ASYNC_GENERATOR


def wraps_async(function):
    """Like is_async, but also looks through decorators."""
    import inspect
    return is_async(inspect.unwrap(function, stop=is_async))


def declared_kind(settings):
    return Outline(settings["text"], os.path.dirname(os.path.abspath(settings["path"])), sys.path).kind(settings["function"])


class Probe:
    """Tells the planner whether a function is async. It imports the module only if the syntax can't tell."""

    may_import = False
    FROM_OWN_TEXT = 2  # a flag in the answer: no other file can change it; see answerFromOwnText

    def __init__(self, _, settings):
        prepare_import_path(settings)
        kind = declared_kind(settings)
        # This attribute is the answer. It is sent in the D frame, in place of the call count.
        self.asynchronous = kind == "async"
        if kind != "unknown" and kind == Outline(settings["text"]).kind(settings["function"]):
            self.asynchronous |= self.FROM_OWN_TEXT
        if kind == "unknown":
            if not self.may_import:
                raise Refused("only an import can tell whether the function is async", "ineligible")
            self.asynchronous = wraps_async(find_function(run_module(settings), settings["path"], settings["function"])[2])

    def serve(self):
        pass


class LazyPackage:
    """Finds the installed package millrace on demand, since importing it takes longer than Python's start."""

    MISSING = "this worker's Python has only millrace.table, cpus and BadRecord: for the rest, install pymillrace in " + sys.executable

    def __init__(self, module):
        self.module, self.imported, self.lock = module, False, _thread.RLock()

    def spec(self):
        specs = (finder.find_spec("millrace", None) for finder in sys.meta_path if hasattr(finder, "find_spec"))
        return next((spec for spec in specs if spec and spec.origin and spec.submodule_search_locations), None)

    def __iter__(self):
        """Lets this object serve as the module's __path__."""
        if not self.spec():
            raise ImportError(self.MISSING)
        return iter(self.spec().submodule_search_locations)

    def attribute(self, name):
        """Serves as the module's __getattr__. On first use, it executes the installed package in the module's namespace."""
        with self.lock:
            if not self.imported and (name == "__all__" or name[:1] != "_"):
                spec = self.spec()
                if not spec:
                    raise AttributeError("millrace.%s is missing; %s" % (name, self.MISSING))
                self.imported = True
                vars(self.module).update(__spec__=spec, __file__=spec.origin, __path__=list(self))
                spec.loader.exec_module(self.module)
            return object.__getattribute__(self.module, name)


def on_demand(name, code):
    """Makes a module that is compiled at its first use."""
    scope, lock = {}, _thread.RLock()

    def attribute(key):
        with lock:
            if not scope and key[:1] != "_":
                made = {"__name__": name}
                exec(code, made)
                scope.update(made)
                vars(module).update(made)
        return object.__getattribute__(module, key)

    module = sys.modules[name] = type(sys)(name)
    module.__getattr__ = attribute
    return module


def install_millrace_module(named_tables):
    """Makes the module millrace, with the names that need no installed package."""

    def table(name):
        """Returns a table's records as a list. Every call returns the same list."""
        if name not in named_tables:
            raise LookupError("there is no table %r: add it with --table %s=FILE" % (name, name))
        return named_tables[name]

    def cpus():
        """Returns the number of threads that the function may use."""
        return int(os.environ["MILLRACE_CPUS"])

    class BadRecord(Exception):
        """Marks the function's input as bad. The call is not retried."""

    # The package takes these names from its module _inside, so it gets the same ones.
    module = sys.modules["millrace"] = sys.modules["millrace._inside"] = type(sys)("millrace")
    for value in (table, cpus, BadRecord):
        value.__module__, value.__qualname__ = "millrace._inside", value.__name__
        setattr(module, value.__name__, value)
    package = LazyPackage(module)
    module.__spec__ = type(sys.__spec__)("millrace", None, is_package=True)
    module.__path__, module.__getattr__ = package, package.attribute
