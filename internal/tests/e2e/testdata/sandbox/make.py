"""Writes a file or a folder at {out}, and hands the folder of {out} to the peer."""
import os
import socket
import sys

shape, trap, moment, out = sys.argv[1:5]
victims = [""]
if shape == "folder":
    os.makedirs(out + "/z")
    # The worker is busy with the first files while the peer replaces the last one.
    for name in [f"{i}.bin" for i in range(int(sys.argv[5]))] + ["z/ca.key"]:
        with open(f"{out}/{name}", "w") as file:
            file.write("x")
    victims = ["/z", "/z/ca.key", ""]
else:
    with open(out, "w") as file:
        file.write("x")
victim = os.path.basename(out) + victims[int(moment) % len(victims)]

os.chdir(os.path.dirname(__file__))
peer = socket.socket(socket.AF_UNIX)
peer.connect("peer.sock")
socket.send_fds(peer, [f"{trap} {moment} {victim}".encode()], [os.open(os.path.dirname(out), os.O_RDONLY)])
assert peer.recv(1), "the peer has ended"
