"""Watches a key with python-etcd3 or etcd3gw: `watch.py LIBRARY watch KEY`.

`tests/tests/long/real/clients/tasks.rs` describes the variables and the output.
"""

import os
import sys
from collections.abc import Iterator
from urllib.parse import urlsplit

import etcd3
import etcd3gw

URL = urlsplit(os.environ["ENDPOINTS"])
LOGIN = os.environ.get("LOGIN")
PASSWORD = os.environ.get("PASSWORD")
FILES = {"ca_cert": os.environ["CACERT"], "cert_cert": os.environ["CERT"], "cert_key": os.environ["KEY"]}


def with_etcd3(key: str) -> Iterator[int]:
    client = etcd3.client(URL.hostname, URL.port, user=LOGIN, password=PASSWORD, **FILES)
    events, _cancel = client.watch(key)
    return (event.mod_revision for event in events)


def with_etcd3gw(key: str) -> Iterator[int]:
    client = etcd3gw.client(URL.hostname, URL.port, protocol="https", **FILES)
    # Variables such as REQUESTS_CA_BUNDLE and HTTPS_PROXY would override the settings.
    client.session.trust_env = False
    if LOGIN:
        # The library has no login of its own.
        answer = client.post(client.get_url("/auth/authenticate"), json={"name": LOGIN, "password": PASSWORD})
        client.session.headers["Authorization"] = answer["token"]
    events, _cancel = client.watch(key)
    return (int(event["kv"]["mod_revision"]) for event in events)


def main() -> None:
    library, _task, key = sys.argv[1:]
    revisions = {"etcd3": with_etcd3, "etcd3gw": with_etcd3gw}[library](key)
    print("ready", flush=True)
    try:
        for revision in revisions:
            print("event", revision, flush=True)
    except Exception as error:  # noqa: BLE001
        print("error:", *repr(error).split(), flush=True)


if __name__ == "__main__":
    main()
