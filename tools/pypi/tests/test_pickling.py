"""Sends clients and decorated functions to the workers of process pools, joblib and Dask (Y2)."""
import asyncio
import json
import os
import pickle
import subprocess
import sys

import pytest

import distrilock
import distrilock.aio

# cloudpickle copies the functions of a script, together with the client that they use.
SCRIPT = """
import asyncio, concurrent.futures, multiprocessing, os, sys
import distrilock, distrilock.aio

client = distrilock.connect(prefix="app/")
aio_client = distrilock.aio.create_client(prefix="app/")

def session_of(received):
    with received.lock("a"):
        return os.getpid(), received.who("a")["held"][0]["session"]

def with_global(_):
    return session_of(client)

@client.lock("b")
def decorated(_):
    return len(client.who("b")["held"])

@distrilock.lock("app/c")
def nested(_):
    with distrilock.lock("app/c", reentrant=True, wait=0):
        return len(client.who("c")["held"])

@aio_client.lock("d")
@distrilock.aio.lock("app/e")
async def coroutine():
    async with distrilock.aio.lock("app/e", reentrant=True, wait=0):
        return len((await aio_client.who("d"))["held"])

def run_coroutine(_):
    return asyncio.run(coroutine())

def check(run):
    sessions = {*run(session_of, [client] * 6)}
    assert len(sessions) == len(dict(sessions)) and os.getpid() not in dict(sessions), sessions
    sessions = {*run(with_global, range(6))}
    assert len(sessions) == len(dict(sessions)), sessions
    for function in (decorated, nested, run_coroutine):
        assert list(run(function, range(3))) == [1, 1, 1]

if __name__ == "__main__":
    if sys.argv[1] == "spawn":
        with concurrent.futures.ProcessPoolExecutor(2, multiprocessing.get_context("spawn")) as pool:
            check(pool.map)
    elif sys.argv[1] == "joblib":
        from joblib import Parallel, delayed
        check(lambda function, items: Parallel(2, batch_size=1)(map(delayed(function), items)))
    else:
        from distributed import Client
        with Client(n_workers=2, threads_per_worker=1, host="127.0.0.1", dashboard_address="127.0.0.1:0") as dask:
            check(lambda function, items: dask.gather(dask.map(function, items, pure=False)))
"""


@pytest.mark.parametrize("pool", ["spawn", "joblib", "dask"])
def test_each_worker_uses_one_session_and_its_own_key(production, tmp_path, pool):
    (tmp_path / "main.py").write_text(SCRIPT)
    environment = {**os.environ, "DISTRILOCK_SERVER": production[0], "DISTRILOCK_ACCESS_KEY": production[1]}
    subprocess.run([sys.executable, "main.py", pool], cwd=tmp_path, env=environment, check=True, timeout=120)


def copy_of(client):
    return pickle.loads(pickle.dumps(client))


def test_a_passed_key_stays_behind_and_the_error_says_what_to_set(production, monkeypatch):
    url, key = production
    with distrilock.connect(url, access_key=key, name="passed") as client:
        assert key.encode() not in pickle.dumps(client)
        received = copy_of(copy_of(client))  # Dask's scheduler passes a client on, and has no key.
    with received:
        with pytest.raises(distrilock.AccessDeniedError, match="pickled.*DISTRILOCK_ACCESS_KEY"):
            received.who("a")
        monkeypatch.setenv("DISTRILOCK_ACCESS_KEY", key)
        assert received.who("a")["held"] == []


@pytest.mark.parametrize("is_listed", [True, False])
def test_the_key_of_a_default_config_goes_only_to_its_servers(production, monkeypatch, tmp_path, is_listed):
    url, key = production
    data = pickle.dumps(distrilock.create_client(url, connect_timeout=2))
    config = tmp_path / ".config/distrilock/client.json"
    config.parent.mkdir(parents=True)
    # The second address is another spelling of the same server, which accepts the key if it is sent.
    config.write_text(json.dumps({"servers": [url if is_listed else url.replace("127.0.0.1", "localhost")],
                                  "accessKey": key}))
    monkeypatch.setenv("HOME", str(tmp_path))
    with pickle.loads(data) as received:
        if is_listed:
            received.who("a")
        else:
            pytest.raises(distrilock.AccessDeniedError, received.who, "a")


def test_the_servers_and_settings_travel(server, monkeypatch):
    monkeypatch.setenv("DISTRILOCK_SERVER", server[1])
    data = pickle.dumps(distrilock.aio.create_client(prefix="p/", name="sender"))
    monkeypatch.setenv("DISTRILOCK_SERVER", "not an address")

    async def main():
        async with pickle.loads(data) as received, received.lock("a"):
            with distrilock.connect(server[1]) as observer:
                assert observer.who("p/a")["held"][0]["client"]["name"] == "sender"

    asyncio.run(main())
    asyncio.run(main())  # The first run has closed its client.


def test_only_equal_settings_share_a_client(server):
    first, second, prefixed = (distrilock.create_client(server[1], prefix=prefix) for prefix in ("", "", "p/"))
    assert copy_of(first) is copy_of(second) is not copy_of(prefixed)
