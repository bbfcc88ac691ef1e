"""A write that times out may still take effect. With a request id, its retry is not a second write."""

import pytest

from retinue.errors import QuorumTimeout


def test_an_order_is_placed_once(retinue_cluster):
    def place_order(**options):
        return retinue_cluster.client(retry=False).put("order:7", "pizza", if_absent=True, request_id="7", **options)

    for follower in retinue_cluster.followers:
        follower.hold_back()
    with pytest.raises(QuorumTimeout):
        place_order(timeout_ms=100)

    for follower in retinue_cluster.followers:
        follower.release()
    order = retinue_cluster.client().get("order:7")
    assert order.value == "pizza"  # It was written after all.
    assert place_order().version == order.version  # Without the id, this would raise ConditionFailed.
