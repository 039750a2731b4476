"""Runs the tests for tests/e2e/python_test.ts, which starts the daemons."""
import faulthandler
import os
import sys
import unittest

faulthandler.dump_traceback_later(150, exit=True)
unittest.main(None, argv=["tests", "discover", "-v", "-s", os.path.dirname(__file__), *sys.argv[1:]])
