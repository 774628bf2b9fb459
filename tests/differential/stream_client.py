"""A client of the stream protocol on a raw socket. It shares no code with Warren's codec."""

import gzip
import io
import socket
import struct
import zlib
from collections import defaultdict, deque
from collections.abc import Iterable, Mapping
from enum import IntEnum

from brokers import HOST, STREAM_PORT

RESPONSE = 0x8000
GZIP_SUB_BATCH = 0x90
FIRST = struct.pack(">H", 1)
LAST = struct.pack(">H", 2)
NEXT = struct.pack(">H", 3)


class Key(IntEnum):
    DECLARE_PUBLISHER = 1
    PUBLISH = 2
    CONFIRM = 3
    PUBLISH_ERROR = 4
    QUERY_SEQUENCE = 5
    DELETE_PUBLISHER = 6
    SUBSCRIBE = 7
    DELIVER = 8
    CREDIT = 9
    STORE_OFFSET = 10
    QUERY_OFFSET = 11
    UNSUBSCRIBE = 12
    CREATE = 13
    DELETE = 14
    METADATA_UPDATE = 16
    PEER_PROPERTIES = 17
    SASL_HANDSHAKE = 18
    AUTHENTICATE = 19
    TUNE = 20
    OPEN = 21
    CLOSE = 22
    ROUTE = 24
    PARTITIONS = 25
    CONSUMER_UPDATE = 26
    STATS = 28
    CREATE_SUPER_STREAM = 29
    DELETE_SUPER_STREAM = 30


def text(*values: str) -> bytes:
    return b"".join(struct.pack(">H", len(it.encode())) + it.encode() for it in values)


def sized(data: bytes) -> bytes:
    return struct.pack(">I", len(data)) + data


def array(items: Iterable[bytes]) -> bytes:
    listed = list(items)
    return struct.pack(">I", len(listed)) + b"".join(listed)


def pairs(values: Mapping[str, str]) -> bytes:
    return array(text(*pair) for pair in values.items())


def offset(number: int) -> bytes:
    return struct.pack(">HQ", 4, number)


def timestamp(millis: int) -> bytes:
    return struct.pack(">Hq", 5, millis)


def sub_batch(*messages: bytes) -> bytes:
    plain = b"".join(map(sized, messages))
    return struct.pack(">BHI", GZIP_SUB_BATCH, len(messages), len(plain)) + sized(gzip.compress(plain))


class Fields(io.BytesIO):
    def number(self, size: int) -> int:
        return int.from_bytes(self.read(size))

    def messages(self, entries: int) -> list[bytes]:
        found = []
        for _ in range(entries):
            first = self.number(1)
            if first == GZIP_SUB_BATCH:
                count = self.number(2)
                self.read(4)
                found += Fields(gzip.decompress(self.read(self.number(4)))).messages(count)
            else:
                found.append(self.read(first << 24 | self.number(3)))
        return found


class Client:
    """Its publisher and its subscription have the number 0."""

    def __init__(self) -> None:
        self.socket = socket.create_connection((HOST, STREAM_PORT), timeout=60)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.input = self.socket.makefile("rb")
        self.frames: dict[int, deque[Fields]] = defaultdict(deque)
        self.call(Key.PEER_PROPERTIES, pairs({}))
        self.call(Key.SASL_HANDSHAKE, b"")

    def authenticate(self, user: str, password: str = "guest", mechanism: str = "PLAIN") -> int:
        return self.code(Key.AUTHENTICATE, text(mechanism) + sized(f"\0{user}\0{password}".encode()))

    def open(self, user: str, vhost: str) -> int:
        self.authenticate(user)
        self.send(Key.TUNE | RESPONSE, self.receive(Key.TUNE).read(4) + bytes(4))
        return self.code(Key.OPEN, text(vhost))

    def send(self, key: int, fields: bytes) -> None:
        self.socket.sendall(sized(struct.pack(">HH", key, 1) + fields))

    def receive(self, key: int) -> Fields:
        while not self.frames[key]:
            size = int.from_bytes(self.input.read(4))
            if size == 0:
                raise ConnectionError("the broker closed the socket")
            frame = Fields(self.input.read(size))
            self.frames[frame.number(2)].append(frame)
            frame.read(2)
        return self.frames[key].popleft()

    def call(self, key: Key, fields: bytes) -> Fields:
        """Returns the response without its correlation id."""
        self.send(key, bytes(4) + fields)
        response = self.receive(key | RESPONSE)
        response.read(4)
        return response

    def code(self, key: Key, fields: bytes) -> int:
        return self.call(key, fields).number(2)

    def query(self, key: Key, name: str, stream: str) -> tuple[int, int]:
        response = self.call(key, text(name, stream))
        return response.number(2), response.number(8)

    def publish(self, number: int, entry: bytes, result: Key = Key.CONFIRM) -> str:
        self.send(Key.PUBLISH, b"\0" + array([number.to_bytes(8) + entry]))
        return self.receive(result).read().hex()

    def subscribe(self, stream: str, start: bytes, properties: Mapping[str, str] | None = None) -> int:
        return self.code(Key.SUBSCRIBE, b"\0" + text(stream) + start + struct.pack(">H", 100) + pairs(properties or {}))

    def read_until(self, last: str) -> list[tuple[int, str]]:
        """Returns offsets and messages, without the borders between chunks."""
        found: list[tuple[int, str]] = []
        while not found or found[-1][1] != last:
            frame = self.receive(Key.DELIVER)
            entries, first, checksum, size = struct.unpack(">3xH20xQII8x", frame.read(49))
            data = frame.read(size)
            if zlib.crc32(data) != checksum:
                raise ValueError(f"the chunk at offset {first} has a wrong checksum")
            found += enumerate((it.decode() for it in Fields(data).messages(entries)), first)
        return found


def connect(user: str = "guest") -> Client:
    client = Client()
    if (code := client.open(user, "/")) != 1:
        raise ValueError(f"opening the connection of {user} got code {code}")
    return client
