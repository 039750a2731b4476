"""Runs the guide's application as it would be deployed, with the server from pip."""
import collections
import contextlib
import json
import os
import pathlib
import signal
import subprocess
import time
from unittest import mock

import django
import pytest

django.setup()

from billing import services, tasks  # noqa: E402
from billing.models import Customer  # noqa: E402


@contextlib.contextmanager
def running(command, **options):
    with subprocess.Popen(command.split(), start_new_session=True, text=True, **options) as process:
        try:
            yield process
        finally:
            os.killpg(process.pid, signal.SIGKILL)


def eventually(condition):
    deadline = time.monotonic() + 90
    while not condition():
        assert time.monotonic() < deadline, calls()
        time.sleep(0.1)


def calls():
    return collections.Counter(line.split()[0] for line in pathlib.Path("calls.log").read_text().splitlines())


@pytest.fixture(scope="module", autouse=True)
def server():
    command = "distrilock serve --directory locks --address 127.0.0.1:0 --http-address off"
    with running(command, stderr=subprocess.PIPE) as process:
        ready = next(json.loads(line) for line in process.stderr if '"server.ready"' in line)
        with mock.patch.dict(os.environ, DISTRILOCK_SERVER=ready["tcp"]):
            yield


def test_hosts_migrate_one_at_a_time():
    subprocess.run("python manage.py makemigrations billing && alembic init alembic", shell=True, check=True)
    ini = pathlib.Path("alembic.ini")
    ini.write_text(ini.read_text().replace("driver://user:pass@localhost/dbname", "sqlite:///alembic.sqlite3"))
    hosts = [subprocess.Popen(["sh", "-e", "migrate.sh"]) for _ in range(3)]
    assert [host.wait() for host in hosts] == [0, 0, 0]


def test_workers_and_two_beats_run_the_tasks():
    pathlib.Path("calls.log").write_text("")
    customer = Customer.objects.create()
    for number in range(5):
        tasks.rebill.delay_on_commit(customer.pk)
        tasks.build_report.delay("2027-01")
        tasks.render_invoice.delay(number)
    for number in range(22):
        tasks.notify_partner.delay(number)
    # Both schedules last ran two days ago, so the nightly task is due on both.
    for host in "ab":
        subprocess.run(["python", "stale_beat.py", host], check=True)
    with contextlib.ExitStack() as stack:
        for command in ("worker -c 3", "beat -s a", "beat -s b"):
            stack.enter_context(running(f"celery -q -A billing {command}"))
        eventually(lambda: Customer.objects.get(pk=customer.pk).total == 5 and calls()["report"] >= 2)
        time.sleep(3)
    assert calls() == {"report": 2, "render": 5, "notify": 20}
    [job] = json.loads(subprocess.check_output("distrilock jobs -o json", shell=True))
    assert (job["name"], job["status"]) == ("beat/billing/nightly", "ok")


def test_django_refuses_the_write_of_an_older_holder():
    customer = Customer.objects.filter(pk=Customer.objects.create().pk)
    with mock.patch.object(services, "recalculate", lambda row: customer.update(token=row.token + 1)):
        with pytest.raises(Customer.DoesNotExist):
            tasks.rebill(customer.get().pk)
    assert customer.get().total == 0
    customer.update(token=2**60)
    with pytest.raises(Customer.DoesNotExist):
        tasks.rebill(customer.get().pk)
