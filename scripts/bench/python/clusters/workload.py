"""The function that every tool runs. Workers import this module, so it must stay cheap to import."""

import os
import time


def work(item, seconds, computes, call_log):
    """Sleeps or computes for the given time, and returns the item's square.

    If `call_log` is a path, the call appends a line to that file when it starts and when it ends.
    """
    if call_log:
        append_line(call_log, f"start {item} {os.getpid()}")
    if computes:
        # This is CPU time, so a task costs the same even if it has to share its core.
        end = time.thread_time() + seconds
        while time.thread_time() < end:
            sum(range(500))
    elif seconds:
        time.sleep(seconds)
    if call_log:
        append_line(call_log, f"end {item} {os.getpid()}")
    return item * item


def work_on_batch(items, seconds, computes, call_log):
    return [work(item, seconds, computes, call_log) for item in items]


def append_line(path, line):
    with open(path, "a") as file:
        file.write(line + "\n")
