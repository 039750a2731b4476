"""Runs the tests for tests/clients/python_module_test.ts, which starts the daemons."""
import faulthandler
import os
import sys
import unittest


class Watchdog(unittest.TextTestResult):
    """Prints all stacks and exits if a test hangs."""

    def startTest(self, test: unittest.TestCase) -> None:
        faulthandler.dump_traceback_later(100, exit=True)
        super().startTest(test)


unittest.main(
    None,
    argv=["tests", "discover", "-s", os.path.dirname(__file__), *sys.argv[1:]],
    testRunner=unittest.TextTestRunner(verbosity=2, resultclass=Watchdog),
)
