# Calls a function with a record and its key's state. call_states.go has the other half.
#
# The process keeps no state between requests. Instead, the last item of a C frame contains the states for the keys of
# its records. The S frame, which precedes the D frame, contains the new state after each finished call, prefixed with
# its length. An empty state has length 0.
import dis
import functools
import inspect

LENGTH = struct.Struct("<Q")

# The types that a state may have, apart from those for which pickle has opcodes. Loading calls nothing else, so a
# saved state runs no code, and doesn't depend on the function's module.
STATE_TYPES = frozenset((module, name) for module, names in {
    "builtins": "bool bytearray bytes complex dict float frozenset int list range set str tuple",
    "collections": "Counter OrderedDict defaultdict deque",
    "datetime": "date datetime time timedelta timezone",
    "decimal": "Decimal",
    "uuid": "UUID",
    "zoneinfo": "ZoneInfo",
    "_millrace_arguments": "File Numbers Timestamp",
}.items() for name in names.split())


def is_state_type(kind):
    return (kind.__module__, kind.__qualname__) in STATE_TYPES


class StatePickler(pickle.Pickler):
    def reducer_override(self, value):
        kind = value if isinstance(value, type) else type(value)
        if not is_state_type(kind):
            raise Refused("its state has a value of type %s, which can't be saved: keep numbers, texts, times, "
                          "lists, dicts and sets, as float(x), x.tolist() or vars(x) give them" % kind.__qualname__)
        if type(value).__name__ == "ZoneInfo":  # its own pickle calls getattr
            return kind, (value.key,)
        if type(value).__name__ == "UUID":  # its own pickle may have an enum
            return kind, (value.hex,)
        return NotImplemented


class StateUnpickler(pickle.Unpickler):
    def find_class(self, module, name):
        if (module, name) not in STATE_TYPES:
            raise Refused("its saved state has the type %s.%s, which is not plain data" % (module, name))
        return super().find_class(module, name)


def assigns_to(function, name):
    """Reports whether a function gives a new value to a variable. `|=` changes a dict in place."""
    steps = list(dis.get_instructions(function)) if hasattr(function, "__code__") else []
    for before, step in zip(steps, steps[1:]):
        names = step.argval if isinstance(step.argval, tuple) else (step.argval,)
        stored = names[:1] if "LOAD" in step.opname else names
        in_place = before.opname == "INPLACE_OR" or before.argrepr == "|="
        if step.opname.startswith(("STORE_FAST", "STORE_DEREF")) and name in stored and not in_place:
            return True
    return False


def check_parameters(function, name):
    """Refuses a function that can't take a record and a state, in this order."""
    advice = "write it as def %s(record, state)" % name.rpartition(".")[2]
    try:
        names = list(inspect.signature(function).parameters)
        signature = inspect.signature(function, follow_wrapped=False)  # a wrapper may add arguments
    except (TypeError, ValueError):
        return

    written = inspect.unwrap(function)
    while isinstance(written, functools.partial):
        written = inspect.unwrap(written.func)
    if not inspect.isroutine(written):
        written = inspect.unwrap(written.__call__)

    if names[1:] and assigns_to(written, names[1]):
        raise Refused("it assigns to %s, which the next call wouldn't see: change that dict in place. It is empty at first, and never None" % names[1])
    if names[:1] == ["state"]:
        raise Refused("its first parameter is named state, but gets the record: " + advice)
    if names[1:2] in (["record"], ["event"], ["row"], ["message"], ["value"]):
        raise Refused("its second parameter is named %s, but gets the state: %s" % (names[1], advice))
    try:
        signature.bind(None, {})
    except TypeError:
        raise Refused("it can't be called with a record and a state: " + advice) from None


class Stateful(Serial):
    """Loads the state before each call and saves it afterwards, so that a failed call changes nothing."""

    def __init__(self, wire, settings):
        super().__init__(wire, settings)
        check_parameters(self.function, settings["function"])
        self.with_state, self.function = self.function, self.call
        self.pickled = io.BytesIO()
        self.pickler = StatePickler(self.pickled, 4)

    def call_each(self, groups, results):
        self.keys, self.states = groups.pop()  # for each record, an index into the states
        self.saved = []
        outcome = super().call_each(groups, results)
        self.wire.send(b"S", results.request, b"".join(self.saved))
        return outcome

    def call(self, record):
        key = self.keys[len(self.saved)]
        state = StateUnpickler(io.BytesIO(self.states[key])).load() if self.states[key] else {}
        result = self.with_state(record, state)
        if hasattr(result, "__next__"):
            return self.save_after(result, key, state)
        if type(result) is tuple:
            raise Refused("it returned a tuple: take (record, state), change the dict state in place, and return only the result")
        if is_pending(result):
            raise Refused("a function with state can't be async, because the calls for a key must not overlap")
        self.save(key, state)
        return result

    def save_after(self, rows, key, state):
        yield from rows
        self.save(key, state)

    def save(self, key, state):
        self.pickled.seek(0)
        self.pickled.truncate()
        if state:
            self.pickler.clear_memo()
            self.pickler.dump(state)
        self.states[key] = self.pickled.getvalue()
        self.saved.append(LENGTH.pack(len(self.states[key])) + self.states[key])
