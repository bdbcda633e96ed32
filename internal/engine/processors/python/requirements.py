# The program on Python's command line if the step has requirements. requirements.go explains its steps.
import sys

# Python puts the working folder first on the path. Other jobs may write there.
sys.path[:] = [folder for folder in sys.path if folder]

import _pickle, hashlib, io, os, site, struct

HEADER = struct.Struct("<cIQ")


def ensure_installation(settings):
    """Returns the folder of a complete virtual environment that contains the requirements."""
    cache = os.path.realpath(os.path.expanduser(settings["cache"] or os.environ.get("XDG_CACHE_HOME") or "~/.cache"))
    installations = cache + "/millrace/requirements"
    for folder in cache, cache + "/uv", cache + "/millrace", installations:
        os.makedirs(folder, 0o700, exist_ok=True)
        if os.lstat(folder).st_uid not in (0, os.geteuid()):
            raise RuntimeError(folder + " belongs to another user; set XDG_CACHE_HOME to a folder of your own")

    base_sites = [folder for folder in sys.path if folder in site.getsitepackages() + [site.USER_SITE]]
    # Different kinds of hosts may share one home folder.
    identity = settings["text"], sys.executable, sys.version, base_sites, os.uname().machine
    folder = installations + "/" + hashlib.sha256(ascii(identity).encode()).hexdigest()[:32]
    marker = folder + "/complete"
    if os.path.exists(marker):
        return folder

    import fcntl
    with open(folder + ".lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not os.path.exists(marker):
            install(settings, folder, base_sites, lock)
            sync_file_system(lock)  # after a power cut, the marker must not exist without the files
            open(marker, "w").close()
        fcntl.flock(lock, fcntl.LOCK_UN)  # a daemon that a build has started may still have the file open
    return folder


def sync_file_system(file):
    """Flushes the file system that contains an open file. Flushing all of them would wait for any stalled mount."""
    try:
        import ctypes
        ctypes.CDLL(None).syncfs(file.fileno())
    except (ImportError, AttributeError):  # only Linux has syncfs
        os.sync()


def install(settings, folder, base_sites, lock):
    """Creates a virtual environment whose packages take precedence over those in the folders base_sites."""
    import glob, shutil, subprocess

    if settings["uv_error"]:
        raise RuntimeError(settings["uv_error"])
    if not os.path.exists(settings["uv"]):
        raise RuntimeError("the sandbox hides %s; restart the worker if you have just installed it" % settings["uv"])
    uv = [settings["uv"], "--quiet", "--color=never", "--no-python-downloads"]
    if settings["cache"]:  # all users would share a UV_CACHE_DIR that the worker passes on
        uv += ["--cache-dir", os.path.expanduser(settings["cache"]) + "/uv"]

    def run_uv(*args, text=""):
        # uv obeys a uv.toml in or above its working folder, so it runs where no other user can write. It inherits the
        # lock in case it outlives this process.
        result = subprocess.run(uv + list(args), input=text.encode(), cwd="/", pass_fds=[lock.fileno()],
                                stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        if result.returncode:
            raise RuntimeError(result.stdout.decode(errors="replace") or "uv exited with status %d" % result.returncode)

    print("installing the requirements with uv", file=sys.stderr, flush=True)
    if os.path.exists(folder):
        shutil.rmtree(folder)
    run_uv("venv", "--python", sys.executable, folder)
    run_uv("pip", "install", "--python", folder + "/bin/python", "--compile-bytecode", "-r", "-", text=settings["text"])

    # Python reads .pth files in alphabetical order, and this one must come last.
    [packages] = glob.glob(glob.escape(folder) + "/lib/*/site-packages")
    with open(packages + "/~base.pth", "w") as file:
        file.writelines("import site; site.addsitedir(%a)\n" % base for base in base_sites)


def report_failure(request, error):
    """Answers the request to load the function as the runner does after a failed import."""
    import re

    output = re.sub(r"://[^\s/]+@", "://(hidden)@", str(error).replace("\0", ""))
    summary = " ".join(output.split())
    parts = "ineligible", "cannot install its requirements: " + summary[:600], output[-8000:] if summary[600:] else "", ""
    answer = bytes(12) + "\0".join(parts).encode(errors="replace")
    sys.stdout.buffer.write(HEADER.pack(b"K", 0, 0) + HEADER.pack(b"D", request, len(answer)) + answer)


def main():
    source = io.BufferedReader(io.FileIO(0, closefd=False), 1)  # later frames must stay in the pipe
    _, request, size = HEADER.unpack(source.read(HEADER.size))
    settings = _pickle.loads(source.read(size))
    try:
        folder = ensure_installation(settings)
        os.environ.update(VIRTUAL_ENV=folder, PATH=folder + "/bin:" + os.environ.get("PATH", os.defpath))
        os.execv(folder + "/bin/python", [folder + "/bin/python", "-c", settings["boot"]])
    except Exception as error:
        report_failure(request, error)


main()
