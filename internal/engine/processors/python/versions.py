# Decides whether a failure was caused by a missing or mismatched package rather than by a bad record. Looking up
# versions is slow, so this runs only after a failure.
# The Python package sets `millrace_pickle` on an error of unpickling, and adds its own versions to the message.

MAX_NAMED_PACKAGES = 5


def frames_of(error):
    """Returns each frame of a traceback with the offset of its failed instruction, the outermost first."""
    frames, trace = [], error.__traceback__
    while trace:
        frames.append((trace.tb_frame, trace.tb_lasti))
        trace = trace.tb_next
    return frames


def top_level_name(module_name):
    return str(module_name).partition(".")[0]


def involved_packages(error):
    """Returns the version of each installed package that took part in a failure, and None for a missing one."""
    import pickletools
    from importlib import metadata
    names = [frame.f_globals.get("__name__") for frame, _ in frames_of(error)]
    if hasattr(error, "millrace_pickle"):
        names += [text for _, text, _ in pickletools.genops(error.millrace_pickle) if type(text) is str and text in sys.modules]
    versions = {}
    if isinstance(error, ImportError) and error.name:
        names.insert(0, error.name)
        if isinstance(error, ModuleNotFoundError) and "." not in error.name:
            versions[error.name] = None

    distributions = getattr(metadata, "packages_distributions", dict)()  # new in Python 3.10
    for name in dict.fromkeys(map(top_level_name, names)):
        try:
            if name.isidentifier() and name not in ("millrace", "cloudpickle"):  # these two come with the job
                versions.setdefault(name, metadata.version(distributions.get(name, [name])[0]))
        except ImportError:
            pass
    return versions


def is_package_failure(error):
    """Reports whether a call has failed because of this worker's packages, rather than because of its record."""
    if hasattr(error, "millrace_pickle"):
        return isinstance(error, ImportError) or bool(involved_packages(error))
    if not isinstance(error, ImportError):
        return False
    # Only the user's own import statements count. A library may import an optional package for an unusual record.
    from opcode import opname
    for frame, offset in frames_of(error):
        if opname[frame.f_code.co_code[offset]] in ("IMPORT_NAME", "IMPORT_FROM"):
            return top_level_name(frame.f_globals.get("__name__")) not in involved_packages(error)
    return False


def classify_with_versions(error, kind):
    """Returns the kind and the reason of a failure. If packages may have caused it, the reason names their versions."""
    try:
        if kind == "raised" and is_package_failure(error):
            kind = "ineligible"
        versions = list(involved_packages(error).items()) if kind not in ("raised", "timeout", "stuck") else []
    except Exception:  # one of the user's modules shadows a standard module
        versions = []
    if not versions:
        return kind, brief(error)
    listed = ", ".join(name + " " + version if version else "no " + name for name, version in versions[:MAX_NAMED_PACKAGES])
    return kind, "%s (the worker has %s)" % (brief(error)[:300], listed)
