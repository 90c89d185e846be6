"""Holds connections to a test host that send no request, and waits until the host has closed them all.

Usage: silent.py COUNT ADDRESS PORT… Every tenth completes TLS, if the port has it.
"""

import resource
import select
import socket
import ssl
import sys
import time

TLS_PORTS = {6443, 10250, 10257, 10259}
PATIENCE_SECONDS = 20


def main(count: int, address: str, ports: list[int]) -> None:
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname = False
    tls.verify_mode = ssl.CERT_NONE
    closing = select.epoll()
    held = []
    for port in ports:
        for number in range(count):
            connection = socket.create_connection((address, port), timeout=PATIENCE_SECONDS)
            if number % 10 == 0 and port in TLS_PORTS:
                connection = tls.wrap_socket(connection)
            closing.register(connection, select.EPOLLRDHUP | select.EPOLLONESHOT)
            held.append(connection)
    left = len(held)
    end = time.monotonic() + PATIENCE_SECONDS
    while left and time.monotonic() < end:
        left -= len(closing.poll(1))
    assert left == 0, f"{left} of {len(held)} connections are still open"


main(int(sys.argv[1]), sys.argv[2], [int(port) for port in sys.argv[3:]])
