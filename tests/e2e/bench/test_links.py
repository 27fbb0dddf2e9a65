"""The links of a shaped cluster limit both directions."""

from akv_client import Status

from bench.links import UNLIMITED, ShapedCluster
from tests.support.links import REQUIRES_LINKS

pytestmark = REQUIRES_LINKS

_VALUE = bytes(1 << 20)


def test_transfers_wait_until_the_rate_is_raised() -> None:
    settings = {"lookup_timeout_ms": 3000, "io_timeout_ms": 30_000}
    with ShapedCluster(settings=settings) as cluster, cluster.gateway.connect() as client:
        assert client.put([b"old"], [_VALUE], timeout=60) == [Status.OK]
        cluster.set_rate(200e3)  # A value takes five seconds.
        assert client.get([b"old"], [bytearray(_VALUE)], timeout=0.3)[0].status != Status.OK
        assert client.put([b"new"], [_VALUE], timeout=0.3) != [Status.OK]
        cluster.set_rate(UNLIMITED)
        cluster.wait_until(lambda: client.connected, "the gateway to answer")
        assert client.get([b"old"], [bytearray(_VALUE)], timeout=60)[0].status == Status.OK
