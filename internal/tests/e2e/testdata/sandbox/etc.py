"""Waits until a name appears in /etc/hosts, and then prints what it can use and read in /etc."""
import pathlib, socket, ssl, subprocess, sys, time

pathlib.Path(sys.argv[1]).touch()
while "added.test" not in open("/etc/hosts").read():
    time.sleep(0.2)
print("address:", socket.gethostbyname("added.test"))
print("authorities:", bool(ssl.create_default_context().get_ca_certs()))
print("zone:", subprocess.getoutput("env -u TZ date +%z"))
print("allowed:", open("/etc/private/link").read())
print("secrets:", subprocess.getoutput("grep -rl CANARY /etc").split())
