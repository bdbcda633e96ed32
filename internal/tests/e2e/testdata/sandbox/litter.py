"""Leaves a deep tree of locked folders in each folder that it is given."""
import os, sys

for top in [os.path.abspath(path) for path in sys.argv[1:]]:
    os.chdir(top)
    for _ in range(100):
        open("litter", "w").close()
        os.mkdir("d" * 250)
        os.chdir("d" * 250)
        os.chmod("..", 0)
