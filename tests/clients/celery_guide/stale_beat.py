"""Writes the schedule file of a beat that was stopped two days ago."""
import datetime
import sys

from billing import app

from distrilock.celery import Scheduler

scheduler = Scheduler(app, schedule_filename=sys.argv[1])
scheduler.schedule["nightly"].last_run_at -= datetime.timedelta(days=2)
scheduler.close()
