"""What a member offers takes no more memory than it must."""

import jax.numpy as jnp
import numpy as np

from gasloc_jax._gossip.buckets import SMALL
from gasloc_jax._gossip.payload import make_payload
from gasloc_jax._round.fragments import Fragments
from gasloc_jax.swarm._codec import Codec


def test_large_arrays_of_a_float32_proposal_are_offered_without_a_copy():
    proposal = {"a": jnp.ones((1, 2)), "b": jnp.ones(SMALL), "c": jnp.zeros(1)}
    codec = Codec(proposal, make_payload(None), Fragments(1))
    (large,), (small,) = codec.offer(proposal, None, None, np.int32(0), True).message
    assert large.unsafe_buffer_pointer() == proposal["b"].unsafe_buffer_pointer()
    assert small.tolist() == [1, 1, 0]
