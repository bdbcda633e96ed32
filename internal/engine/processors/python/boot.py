# The program on Python's command line. It receives the runner from the worker, and runs it; see bytecode_cache.go.
def boot():
    import io, marshal, sys

    source = io.BufferedReader(io.FileIO(0, closefd=False), 1)  # later frames must stay in the pipe
    text, cached = [source.read(int.from_bytes(source.read(13)[5:], "little")) for _ in "PK"]
    version = sys.version.encode() + b"\0"
    if cached.startswith(version):
        code, answer = marshal.loads(cached[len(version):]), b""
    else:
        code = compile(text, "<string>", "exec")
        answer = version + marshal.dumps(code)
    with open(1, "wb", closefd=False) as sink:
        sink.write(b"K" + bytes(4) + len(answer).to_bytes(8, "little") + answer)
    return code


exec(boot())
