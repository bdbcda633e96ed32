# Makes the modules that a function sees: its own, and millrace.


class Package:
    """Finds the installed package millrace on demand, since importing it takes longer than Python's start."""

    MISSING = "this worker's Python has only millrace.table, cpus and BadRecord: for the rest, install pymillrace in " + sys.executable

    def __init__(self, module):
        self.module, self.imported, self.lock = module, False, _thread.RLock()

    def spec(self):
        specs = (finder.find_spec("millrace", None) for finder in sys.meta_path if hasattr(finder, "find_spec"))
        return next((spec for spec in specs if spec and spec.origin and spec.submodule_search_locations), None)

    def __iter__(self):
        """Is the module's __path__."""
        if not self.spec():
            raise ImportError(self.MISSING)
        return iter(self.spec().submodule_search_locations)

    def attribute(self, name):
        """Is the module's __getattr__. It runs the package's code in the module."""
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


def offer(named):
    """Makes the module millrace, with the names that need no installed package."""

    def table(name):
        """Returns a table's records as a list. Every call returns the same list."""
        if name not in named:
            raise LookupError("there is no table %r: add it with --table %s=FILE" % (name, name))
        return named[name]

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
    package = Package(module)
    module.__spec__ = type(sys.__spec__)("millrace", None, is_package=True)
    module.__path__, module.__getattr__ = package, package.attribute
