"""Checks that a job gives exactly the vectors of a plain loop. The argument is an expression for the client."""
import sys

import millrace as mill
from embedder import Embed

texts = [f"{n} mills stand by the river" + ", and grind" * n for n in range(20)]
vectors = list(eval(sys.argv[1]).map(Embed, texts, requirements="requirements.txt"))
assert vectors == list(map(Embed(), texts))
print(len(set(map(tuple, vectors))), len(vectors[0]))
