"""Writes many files at {out}, and hands the folder of {out} to once_peer.py."""
import os
import socket
import sys

out = sys.argv[1]
os.makedirs(out + "/a")
os.mkdir(out + "/z")
for name in [f"a/{i}.bin" for i in range(1000)] + ["z/ca.key"]:
    open(f"{out}/{name}", "w").write("x")
os.chdir(os.path.dirname(__file__))
peer = socket.socket(socket.AF_UNIX)
peer.connect(sys.argv[2].replace("@", "\0"))
socket.send_fds(peer, [os.path.basename(out).encode()], [os.open(os.path.dirname(out), os.O_RDONLY)])
