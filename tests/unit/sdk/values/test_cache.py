"""Small objects take only their share of a cache, and never displace a large one."""

from statehouse._values.cache import Cache

MIB = 2**20


def put(cache, key, size_bytes):
    cache.put(key, "object", size_bytes, cache.generation)


def test_small_objects_evict_only_each_other():
    cache = Cache(512 * MIB, small_share=1 / 8)
    put(cache, "shared", 200 * MIB)
    for customer in range(3000):
        put(cache, customer, MIB // 4)
    assert cache.keys() == ["shared", *range(3000 - 256, 3000)]
    assert cache.size_bytes == (200 + 64) * MIB


def test_large_objects_may_fill_the_cache():
    cache = Cache(128 * MIB, small_share=1 / 4)
    put(cache, "small", 1)
    for thread in range(40):
        put(cache, thread, 4 * MIB)
    assert cache.keys() == list(range(8, 40))


def test_an_object_that_grows_or_is_cleared_frees_its_share():
    cache = Cache(128 * MIB, small_share=1 / 4)
    put(cache, "cleared", MIB // 2)
    cache.clear()
    put(cache, "growing", MIB // 2)
    put(cache, "growing", 2 * MIB)
    for thread in range(64):
        put(cache, thread, MIB // 2)
    assert cache.keys() == ["growing", *range(64)]


def test_twenty_threads_just_below_the_size_of_a_large_one_stay():
    cache = Cache(64 * MIB, small_share=1 / 4)
    for entry in range(50):
        put(cache, entry, MIB - 1)
    assert cache.keys() == list(range(10, 50))


def test_small_objects_may_fill_a_small_cache():
    cache = Cache(4 * MIB, small_share=1 / 4)
    for thread in range(10):
        put(cache, thread, MIB // 2)
    assert cache.keys() == list(range(2, 10))
