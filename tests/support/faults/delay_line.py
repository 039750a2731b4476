"""Delays every packet that leaves a network namespace, because not every kernel has netem.

Usage: delay_line.py ADDRESS MILLISECONDS. Packets are routed into a TUN device, and sent on through the
interface `net` when they are due. The device and its routes disappear when this process exits.
"""
import collections
import fcntl
import os
import select
import socket
import struct
import subprocess
import sys
import time

TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x1, 0x1000
address, delay = sys.argv[1], int(sys.argv[2]) / 1000
network = address.rsplit(".", 1)[0]

tun = os.open("/dev/net/tun", os.O_RDWR)
fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH", b"slow", IFF_TUN | IFF_NO_PI))
out = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW)
out.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"net")
for interface in ("all", "net"):
    with open(f"/proc/sys/net/ipv4/conf/{interface}/rp_filter", "w") as setting:
        setting.write("0")
subprocess.run("ip link set slow up".split(), check=True)
subprocess.run(f"ip route add {network}.0/25 dev slow src {address}".split(), check=True)

queue = collections.deque()
while True:
    timeout = max(0, queue[0][0] - time.monotonic()) if queue else None
    if select.select([tun], [], [], timeout)[0]:
        packet = os.read(tun, 65536)
        if packet[0] >> 4 == 4:
            queue.append((time.monotonic() + delay, packet))
    while queue and queue[0][0] <= time.monotonic():
        packet = queue.popleft()[1]
        out.sendto(packet, (socket.inet_ntoa(packet[16:20]), 0))
