"""Swaps a subfolder of {out} for a link, once the worker has listed {out} and reads its first file."""
import ctypes
import os
import socket
import struct
import sys

IN_OPEN, IN_ISDIR = 0x20, 0x40000000
os.chdir(os.path.dirname(__file__))
server = socket.socket(socket.AF_UNIX)
server.bind(sys.argv[2].replace("@", "\0"))
server.listen()
open("listening", "w").close()
maker, _ = server.accept()
name, (folder,), _, _ = socket.recv_fds(maker, 200, 1)
os.chdir(folder)
os.chdir(name)
maker.recv(1)
libc = ctypes.CDLL(None)
events = libc.inotify_init()
libc.inotify_add_watch(events, b"a", IN_OPEN)
while struct.unpack_from("iI", os.read(events, 48))[1] & IN_ISDIR:
    pass
os.rename("z", "y")
os.symlink(sys.argv[1], "z")
