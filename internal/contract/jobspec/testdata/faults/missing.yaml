name: nothing else
start_after:
