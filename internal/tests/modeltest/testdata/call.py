"""Calls the test's service for one record. The test fills in the file with the port, and the version."""

import os
import socket


def call(line):
    with open("PORT_FILE") as port, socket.create_connection(("127.0.0.1", int(port.read()))) as service:
        service.sendall(f"{line} VERSION {os.environ['TICKET']} {os.environ['SEQUENCES_PROCESS']}\n".encode())
        return {"id": int(line), "answer": int(service.recv(100))}
