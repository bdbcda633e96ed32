# The first part of the runner, which boot.py loads to call a function; calls.py describes the rest.
import sys

# Python puts the working folder first on the path. Other jobs may write there.
sys.path[:] = [folder for folder in sys.path if folder]

# The module __main__ is for the definitions of the caller's script.
__name__ = "_runner"
sys.modules[__name__], sys.modules["__main__"] = sys.modules["__main__"], type(sys)("__main__")

import io

FLUSH_BYTES = 256 << 10  # buffered results are sent when they reach this size


def preview(value):
    """Returns the first 200 characters of a value, as text that is valid UTF-8."""
    try:
        text = value if isinstance(value, str) else repr(value)
    except Exception:
        text = type_name(value)
    return text[:200].encode("utf-8", "replace").decode()


def error_text(error):
    """Returns an error's message, or "" if its __str__ method fails."""
    try:
        return str(error)[:1000].encode("utf-8", "replace").decode()
    except Exception:
        return ""


def brief(error):
    """An error's type and message, as in the last line of a traceback."""
    text = error_text(error)
    return type(error).__name__ + (": " + text if text else "")
