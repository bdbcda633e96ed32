# The first part of the runner, which boot.py loads to call a function; calls.py describes the rest.
import sys

# Python puts the working folder first on the path. Other jobs may write there.
sys.path[:] = [folder for folder in sys.path if folder]

# The module __main__ is for the definitions of the caller's script.
__name__ = "_runner"
sys.modules[__name__], sys.modules["__main__"] = sys.modules["__main__"], type(sys)("__main__")

import io

FLUSH_BYTES = 256 << 10  # bytes of results that are sent at once


def preview(value):
    """The start of a value, as text that can be sent."""
    try:
        text = value if isinstance(value, str) else repr(value)
    except Exception:
        text = type_name(value)
    return text[:200].encode("utf-8", "replace").decode()


def error_text(error):
    """What an error says for itself, which is code of its author's."""
    try:
        return str(error)[:1000].encode("utf-8", "replace").decode()
    except Exception:
        return ""


def brief(error):
    """An error in a line, as Python says it."""
    text = error_text(error)
    return type(error).__name__ + (": " + text if text else "")
