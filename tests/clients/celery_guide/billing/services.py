"""Stand-ins for the application's work, which log their calls."""
import functools
import time


def log(*words):
    with open("calls.log", "a") as file:
        print(*words, file=file)


def recalculate(customer):
    time.sleep(0.05)
    return customer.total + 1


render, notify, report = (functools.partial(log, name) for name in ("render", "notify", "report"))
